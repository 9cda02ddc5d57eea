// This rank's latest times of the large collectives that ran without a healing schedule. A healed plan that beats them
// by far needs no further call over the slow NIC to be judged.
#pragma once

#include <array>
#include <bit>
#include <cstdint>
#include <map>
#include <utility>

#include "base/types.h"

namespace theseus {

class UnhealedTimes {
 public:
  // The healer publishes no schedule for smaller calls.
  static constexpr uint64_t kLeastBytes = 256 << 10;

  // `seconds`: 0 for a trial of another variant, which says nothing about the usual one.
  void record(Collective collective, uint64_t bytes, double seconds) {
    // A slow NIC is found within a call this long, so the call before may have been healthy.
    constexpr double kLongCall = 1;
    std::array<double, 2>& latest = by_class_[{collective, std::bit_width(bytes)}];
    const double each = seconds / static_cast<double>(bytes);
    latest = {seconds < kLongCall ? latest[1] : each, each};
  }

  // Seconds for a call of this size; 0: none.
  std::array<double, 2> of(Collective collective, uint64_t bytes) const {
    const auto found = by_class_.find({collective, std::bit_width(bytes)});
    if (found == by_class_.end()) return {};
    return {found->second[0] * static_cast<double>(bytes), found->second[1] * static_cast<double>(bytes)};
  }

  // The network has become faster, so the same calls may now take only this share of the time.
  void scale(double share) {
    for (auto& [size_class, latest] : by_class_) latest = {latest[0] * share, latest[1] * share};
  }

 private:
  std::map<std::pair<Collective, int>, std::array<double, 2>> by_class_;  // seconds a byte
};

}  // namespace theseus
