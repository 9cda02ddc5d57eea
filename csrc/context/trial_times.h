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
  uint64_t round = 0;  // its number, from 1, equal on all ranks
  // By block, finite and not negative: on the rank that took longest, and on the one that took least.
  std::vector<float> longest;
  std::vector<float> shortest = longest;
  bool operator==(const RoundTimes&) const = default;
};
using TrialTimes = std::vector<RoundTimes>;  // by ascending round

// The rounds that both have finished. Commutative, associative, idempotent.
TrialTimes meet(const TrialTimes& a, const TrialTimes& b);

}  // namespace theseus
