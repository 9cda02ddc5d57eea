// Something that all ranks must have prepared before any of them runs it, because preparing can fail. The outcomes meet
// in the agreement, as a round of the tuner with one time: 0 for success and 1 for failure.
#pragma once

#include <functional>
#include <optional>
#include <utility>

#include "context/trial_times.h"
#include "resource/tree.h"
#include "select/tuning/variant.h"

namespace theseus {

enum class Admission : uint8_t { Pending, Granted, Refused };

class Preparation {
 public:
  explicit Preparation(uint64_t round) : round_(round) {}

  // These three are equal on all ranks.
  bool is_pending() const { return !agreed_.has_value(); }
  bool is_ready() const { return agreed_.value_or(false); }
  Admission admission() const {
    return is_pending() ? Admission::Pending : is_ready() ? Admission::Granted : Admission::Refused;
  }

  bool has_own_outcome() const { return own_.has_value(); }
  // `lease` keeps what was prepared from being evicted.
  void finish(bool succeeded, ResourceTree::Lease lease = {}) {
    own_ = succeeded;
    lease_ = std::move(lease);
  }
  void release() { lease_.release(); }

  void offer(TrialTimes& times) const {
    if (is_pending() && own_.has_value()) times.push_back({round_, {*own_ ? 0.0F : 1.0F}});
  }
  void follow(const TrialTimes& agreed) {
    for (const RoundTimes& times : agreed) {
      if (times.round == round_) agreed_ = times.longest == std::vector{0.0F};
    }
    if (agreed_ == false) release();
  }

 private:
  uint64_t round_;
  std::optional<bool> own_;
  std::optional<bool> agreed_;
  ResourceTree::Lease lease_;
};

// Tells the user, unless the failure is that of another rank.
void warn_of_preparation(int rank, const Variant& variant, const Status& failure);

// The two preparations of the real NCCL's rail programs, which all studies of a communicator share.
class RailsPreparation {
 public:
  // See engines/nccl/nccl_rails.h.
  struct Steps {
    std::function<std::optional<Status>()> create;  // starts it, or asks again; nothing while it is under way
    std::function<Status()> connect;
    std::function<void()> release;
  };
  RailsPreparation(int rank, Steps steps) : rank_(rank), steps_(std::move(steps)) {}

  // At the same calls on all ranks: begins the step that is due, as the round after `rounds`. Returns the latest step.
  const Preparation& advance(uint64_t& rounds);
  // At any time. Returns whether there is a new outcome to offer.
  bool poll();
  void offer(TrialTimes& times) const;
  void follow(const TrialTimes& agreed);

 private:
  void finish(const Status& outcome);

  const int rank_;
  const Steps steps_;
  std::optional<Preparation> step_;
  bool connects_ = false;  // `step_` is the second
  bool is_offered_ = true;
};

}  // namespace theseus
