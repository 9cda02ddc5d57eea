#include "context/trial_times.h"

#include <algorithm>

namespace theseus {

TrialTimes meet(const TrialTimes& a, const TrialTimes& b) {
  TrialTimes both;
  for (const RoundTimes& one : a) {
    const auto other = std::ranges::find(b, one.round, &RoundTimes::round);
    if (other == b.end() || other->longest.size() != one.longest.size()) continue;
    RoundTimes& met = both.emplace_back(one);
    for (size_t i = 0; i < met.longest.size(); ++i) {
      met.longest[i] = std::max(met.longest[i], other->longest[i]);
      met.shortest[i] = std::min(met.shortest[i], other->shortest[i]);
    }
  }
  return both;
}

}  // namespace theseus
