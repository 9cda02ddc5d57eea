// Something that all ranks must have prepared before any of them runs it, because preparing can fail. The outcomes meet
// in the agreement, as a round of the tuner with one time: 0 for success and 1 for failure.
#pragma once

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

}  // namespace theseus
