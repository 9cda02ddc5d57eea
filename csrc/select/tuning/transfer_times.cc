#include "select/tuning/transfer_times.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <map>

namespace theseus {
namespace {

constexpr size_t kKeptVariations = 4;
constexpr double kClearSpread = 6;  // over the largest of these

struct SpreadRange {
  double least = std::numeric_limits<double>::infinity();
  double most = 0;
};

}  // namespace

std::vector<float> TransferTimes::of(const Round& round, const RoundTimes& agreed) {
  std::map<size_t, SpreadRange> spreads;  // by entrant
  double champion_seconds = 0;
  for (size_t block = 0; block < round.size(); ++block) {
    if (agreed.shortest[block] <= 0) continue;
    const double spread = agreed.longest[block] - agreed.shortest[block];
    SpreadRange& range = spreads[round.entrant_of(block)];
    range = {std::min(range.least, spread), std::max(range.most, spread)};
    if (round.entrant_of(block) == round.entrant_of(0)) champion_seconds = agreed.shortest[block];
  }
  std::vector<float> times = agreed.shortest;
  if (champion_seconds == 0) return times;
  if (variations_.size() == kKeptVariations) variations_.pop_front();
  double& variation = variations_.emplace_back(0);
  for (const auto& [entrant, range] : spreads) variation = std::max(variation, range.most - range.least);
  for (size_t block = 0; block < round.size(); ++block) {
    if (times[block] <= 0) continue;
    const double wider = spreads[round.entrant_of(block)].least - spreads[round.entrant_of(0)].least;
    if (std::abs(wider) <= kClearSpread * std::ranges::max(variations_)) continue;
    times[block] = static_cast<float>(wider > 0 ? times[block] + wider
                                                : times[block] * champion_seconds / (champion_seconds - wider));
  }
  return times;
}

}  // namespace theseus
