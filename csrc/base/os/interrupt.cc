#include "base/os/interrupt.h"

#include <utility>

#include "base/clock.h"

namespace theseus {
namespace {

thread_local InterruptScope* innermost = nullptr;

}  // namespace

InterruptScope::InterruptScope(std::function<bool()> check)
    : check_(std::move(check)), outer_(std::exchange(innermost, this)) {}

InterruptScope::~InterruptScope() { innermost = outer_; }

bool interruptible() { return innermost != nullptr && !innermost->triggered(); }

bool was_interrupted() { return innermost != nullptr && innermost->triggered(); }

bool poll_interrupt() {
  if (!interruptible()) return false;
  InterruptScope& scope = *innermost;
  const uint64_t now = now_ns();
  if (now < scope.next_check_ns_) return false;
  // The first poll only starts the clock: short waits must not pay for a check, which in Python takes the GIL.
  if (std::exchange(scope.next_check_ns_, now + uint64_t{kInterruptPollMs} * 1'000'000) == 0) return false;
  innermost = nullptr;  // calls that the check makes itself must not run it again
  scope.triggered_ = scope.check_();
  innermost = &scope;
  return scope.triggered_;
}

Status interrupted_status() { return Status::usage("this call was interrupted"); }

}  // namespace theseus
