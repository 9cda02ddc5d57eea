// The tuner's measurements, which travel in the offers of an agreement.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

namespace theseus {

// An offer must fit the smallest slot of a mailbox.
inline constexpr size_t kMostTimesInRound = 16;
inline constexpr size_t kMostRoundsInOffer = 4;

// A round of trials that a rank has finished.
struct RoundTimes {
  uint64_t round = 0;          // its number, from 1, equal on all ranks
  std::vector<float> seconds;  // for each variant of the round; finite, and not negative
  bool operator==(const RoundTimes&) const = default;
};
using TrialTimes = std::vector<RoundTimes>;  // by ascending round

// The rounds that both have finished, each variant with the longer time. Commutative, associative, idempotent.
TrialTimes meet(const TrialTimes& a, const TrialTimes& b);

}  // namespace theseus
