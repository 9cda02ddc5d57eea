// _core.Work: asynchronous work and the memory it uses.
#include <pybind11/pybind11.h>

#include <utility>

#include "bindings/handle.h"
#include "bindings/module.h"

namespace py = pybind11;

namespace theseus::bindings {

namespace {

struct Orphan {
  std::shared_ptr<Work> work;
  std::vector<Buffer> buffers;
};

// Guarded by the GIL. Never destroyed: at exit the interpreter's objects must not be touched.
std::vector<Orphan>& orphans() {
  static auto* list = new std::vector<Orphan>;
  return *list;
}

void clear_finished_orphans() {
  std::erase_if(orphans(), [](const Orphan& orphan) { return orphan.work->done(); });
}

}  // namespace

WorkHandle::WorkHandle(std::shared_ptr<Work> work, std::vector<Buffer> buffers,
                       std::shared_ptr<Handle::Outcome> outcome)
    : work_(std::move(work)), outcome_(std::move(outcome)), buffers_(std::move(buffers)) {
  if (!orphans().empty()) clear_finished_orphans();
}

WorkHandle::~WorkHandle() {
  if (!work_->done()) orphans().push_back({std::move(work_), std::move(buffers_)});
}

bool WorkHandle::done() {
  if (result_.has_value()) return true;
  if (!work_->done()) return false;
  result_ = work_->status();
  if (result_->ok() && outcome_ != nullptr) result_ = outcome_->status();
  buffers_.clear();
  return true;
}

void WorkHandle::wait(double seconds) {
  const Status waited = BlockingCall::run({}, [&] { return work_->wait(seconds); });
  check(done() ? *result_ : waited);
}

py::object WorkHandle::exception() { return done() ? error_of(*result_) : py::object(py::none()); }

void bind_work(py::module_& module) {
  py::class_<WorkHandle>(module, "Work")
      .def("done", &WorkHandle::done)
      .def("wait", &WorkHandle::wait, py::arg("seconds") = -1.0)
      .def("exception", &WorkHandle::exception);
}

}  // namespace theseus::bindings
