#include "engines/plans/preparation.h"

#include <mutex>

#include "base/log.h"
#include "base/notice.h"

namespace theseus {

void warn_of_preparation(int rank, const Variant& variant, const Status& failure) {
  const std::string message = "rank " + std::to_string(rank) + " cannot prepare the plan '" + label_of(variant) +
                              "', so the job goes on without it: " + failure.message();
  THESEUS_INFO(kLogTuning, "%s", message.c_str());
  if (failure.code() == Code::RemoteError) return;
  static std::once_flag warned;  // a full GPU refuses every trial
  variant == nccl_rails_variant() ? warn_user(message) : std::call_once(warned, warn_user, message);
}

const Preparation& RailsPreparation::advance(uint64_t& rounds) {
  if (!step_.has_value()) return step_.emplace(++rounds);
  if (connects_ || !step_->is_ready()) return *step_;
  connects_ = true;
  const Preparation& second = step_.emplace(++rounds);
  finish(steps_.connect());
  return second;
}

bool RailsPreparation::poll() {
  if (step_.has_value() && !step_->has_own_outcome()) {
    if (const std::optional<Status> created = steps_.create()) finish(*created);
  }
  return !std::exchange(is_offered_, true);
}

void RailsPreparation::finish(const Status& outcome) {
  if (!outcome.ok()) warn_of_preparation(rank_, nccl_rails_variant(), outcome);
  if (step_.has_value()) step_->finish(outcome.ok());
  is_offered_ = false;
}

void RailsPreparation::offer(TrialTimes& times) const {
  if (step_.has_value()) step_->offer(times);
}

void RailsPreparation::follow(const TrialTimes& agreed) {
  if (!step_.has_value() || !step_->is_pending()) return;
  step_->follow(agreed);
  if (!step_->is_pending() && !step_->is_ready()) steps_.release();
}

}  // namespace theseus
