#include "ranks/comm_state.h"

namespace theseus {

// Takes no lock, since exit() may come from a signal handler: failure_ does not change once failed_ is set.
Status CommState::failure() const { return failed() ? failure_ : Status(); }

// Here and in on_failure(), each side sets its flag before it reads the other's, so at least one runs the action.
void CommState::set_failure(const Status& status) {
  {
    const std::lock_guard lock(mutex_);
    if (!failed()) {
      failure_ = status;
      calls_.fail(status.message());
    }
    failed_.store(true);
  }
  if (has_action_.load()) action_();
}

void CommState::on_failure(std::function<void()> action) {
  action_ = std::move(action);
  has_action_.store(true);
  if (failed_.load()) action_();
}

Status CommState::why_unusable() const {
  THESEUS_TRY(stamp_.check());
  if (failed()) return failure();
  if (phase() == Phase::Finalized) return Status::usage("this communicator was finalized");
  return Status::usage("this communicator is still joining: wait until it is ready");
}

}  // namespace theseus
