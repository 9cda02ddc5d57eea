// Interrupting blocking calls, as Ctrl-C does in Python.
//
// A thread installs a check for the length of a scope. Every wait of the library on that thread (requests, groups,
// joining, exchanges, Work::wait, destroy) polls it; a call that never waits never calls it.
#pragma once

#include <cstdint>
#include <functional>

#include "base/result.h"

namespace theseus {

inline constexpr int kInterruptPollMs = 50;

class InterruptScope {
 public:
  // `check` runs on this thread, about every kInterruptPollMs while a call waits. Once it returns true it is not called
  // again, and the call fails with interrupted_status(). The call may hold its communicator's lock meanwhile: `check`
  // must not use that communicator, except for revoke() and async_error(). Scopes nest; the innermost one counts.
  explicit InterruptScope(std::function<bool()> check);
  ~InterruptScope();
  InterruptScope(const InterruptScope&) = delete;
  InterruptScope& operator=(const InterruptScope&) = delete;

  // Whether the check has returned true.
  bool triggered() const { return triggered_; }

 private:
  friend bool poll_interrupt();

  std::function<bool()> check_;
  InterruptScope* outer_;
  uint64_t next_check_ns_ = 0;
  bool triggered_ = false;
};

// For wait loops. True once per scope, so that the waits that clean up after an interrupt run to their end.
bool poll_interrupt();
// Whether poll_interrupt() can still return true on this thread, and whether it has.
bool interruptible();
bool was_interrupted();
// InvalidUsage.
Status interrupted_status();

}  // namespace theseus
