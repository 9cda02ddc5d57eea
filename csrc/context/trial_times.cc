#include "context/trial_times.h"

#include <algorithm>

namespace theseus {

TrialTimes meet(const TrialTimes& a, const TrialTimes& b) {
  TrialTimes both;
  for (const RoundTimes& one : a) {
    const auto other = std::ranges::find(b, one.round, &RoundTimes::round);
    if (other == b.end() || other->seconds.size() != one.seconds.size()) continue;
    std::vector<float>& seconds = both.emplace_back(one).seconds;
    for (size_t i = 0; i < seconds.size(); ++i) seconds[i] = std::max(seconds[i], other->seconds[i]);
  }
  return both;
}

}  // namespace theseus
