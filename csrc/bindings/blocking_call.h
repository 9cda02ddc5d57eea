// Runs calls that may wait for other ranks: without the GIL, and with Python's signal handlers running meanwhile.
//
// A handler that raises, like that of Ctrl-C, interrupts the call (base/os/interrupt.h), which then raises the
// handler's exception. After a handler that returns, the call goes on.
#pragma once

#include <pybind11/pybind11.h>

#include <optional>
#include <vector>

#include "base/os/interrupt.h"
#include "runtime/communicator.h"

namespace theseus::bindings {

// Python runs handlers only on the main thread. Other threads must not take the GIL, which kills them once Python is
// finalizing.
bool on_main_thread();

class BlockingCall {
 public:
  // The communicators whose locks the call may hold while it waits.
  struct Holds {
    const Communicator* one = nullptr;
    bool any = false;  // the end of a group
  };

  // Returns the result of `call`. The caller holds the GIL.
  template <class Call>
  static auto run(Holds holds, Call&& call) {
    BlockingCall blocking(holds);
    auto outcome = [&] {
      const InterruptScope scope([&blocking] { return blocking.run_handlers(); });
      const pybind11::gil_scoped_release release;
      return call();
    }();
    if (blocking.interrupted_) [[unlikely]]
      blocking.finish_interrupt();
    return outcome;
  }

  // Whether the caller is a signal handler that runs inside a call that holds `communicator`. With the GIL.
  static bool inside_call_of(const Communicator* communicator) {
    return in_handler_ != nullptr && holder_of(communicator) != nullptr;
  }
  // For such a handler: interrupts that call, and aborts the communicator when it has returned.
  static void abort_after_call(Communicator* communicator);

 private:
  explicit BlockingCall(Holds holds) : holds_(holds) {}
  bool run_handlers();
  void finish_interrupt();
  static BlockingCall* holder_of(const Communicator* communicator);

  // The innermost call of the main thread whose handlers are running. Guarded by the GIL.
  static inline BlockingCall* in_handler_ = nullptr;

  Holds holds_;
  BlockingCall* outer_ = nullptr;
  bool interrupted_ = false;
  std::optional<pybind11::error_already_set> raised_;
  std::vector<Communicator*> to_abort_;
};

}  // namespace theseus::bindings
