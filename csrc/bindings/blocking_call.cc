#include "bindings/blocking_call.h"

#include <sys/syscall.h>
#include <unistd.h>

#include <utility>

namespace py = pybind11;

namespace theseus::bindings {

bool on_main_thread() { return syscall(SYS_gettid) == getpid(); }

bool BlockingCall::run_handlers() {
  if (!on_main_thread()) return false;
  const py::gil_scoped_acquire gil;
  outer_ = std::exchange(in_handler_, this);
  if (PyErr_CheckSignals() != 0) raised_.emplace();
  in_handler_ = outer_;
  interrupted_ = raised_.has_value() || !to_abort_.empty();
  return interrupted_;
}

void BlockingCall::finish_interrupt() {
  {
    const py::gil_scoped_release release;
    for (Communicator* communicator : to_abort_) (void)Communicator::abort(communicator);
  }
  if (raised_.has_value()) throw std::move(*raised_);
}

BlockingCall* BlockingCall::holder_of(const Communicator* communicator) {
  if (!on_main_thread()) return nullptr;
  BlockingCall* outermost = nullptr;
  for (BlockingCall* call = in_handler_; call != nullptr; call = call->outer_) {
    if (call->holds_.any || call->holds_.one == communicator) outermost = call;
  }
  return outermost;
}

void BlockingCall::abort_after_call(Communicator* communicator) {
  holder_of(communicator)->to_abort_.push_back(communicator);
}

}  // namespace theseus::bindings
