#include "select/balance/striping.h"

#include <algorithm>
#include <numeric>

#include "select/balance/nic_health.h"

namespace theseus {

Striping::Striping(size_t bytes, size_t piece_bytes, std::span<const uint64_t> weights) : only_{bytes, piece_bytes} {
  if (weights.size() < 2 || bytes <= kLargestUnstriped) return;
  weights = weights.first(std::min(weights.size(), kMaxStripedRails));
  const auto best = static_cast<size_t>(std::ranges::max_element(weights) - weights.begin());
  if (weights[best] == 0) return;
  if (bytes < kSmallestSplit) {
    if (best == 0) return;
    shares_.resize(best);
    shares_.push_back(only_);
    return;
  }
  const std::vector<uint64_t> parts = apportion(bytes, weights);
  const size_t rounds = (std::ranges::max(parts) + piece_bytes - 1) / piece_bytes;
  shares_.reserve(parts.size());
  for (const uint64_t part : parts) shares_.push_back({part, (part + rounds - 1) / rounds});
}

size_t Striping::piece() const { return std::min(share().left, share().piece); }

size_t Striping::next_rail() const {
  for (size_t step = 1; step < shares_.size(); ++step) {
    const size_t rail = (rail_ + step) % shares_.size();
    if (shares_[rail].left > 0) return rail;
  }
  return rail_;
}

void Striping::pop() {
  (shares_.empty() ? only_ : shares_[rail_]).left -= piece();
  rail_ = next_rail();
}

// Weights are scaled by `ways`, so that their former sum is the load of one way.
RailTurns::RailTurns(std::span<const uint64_t> weights, size_t ways, size_t way) : credits_(weights.size()) {
  const uint64_t load = std::accumulate(weights.begin(), weights.end(), uint64_t{0});
  const auto kept_on = [&](size_t rail) { return rail < ways ? std::min(weights[rail] * ways, load) : 0; };
  std::vector<uint64_t> room;
  room.reserve(weights.size());
  for (size_t rail = 0; rail < weights.size(); ++rail) room.push_back(weights[rail] * ways - kept_on(rail));
  shares_ = apportion(load - kept_on(way), room);
  shares_[way] += load == 0 ? 1 : kept_on(way);
  total_ = static_cast<int64_t>(std::accumulate(shares_.begin(), shares_.end(), uint64_t{0}));
}

// Smooth weighted round robin.
size_t RailTurns::next() {
  for (size_t rail = 0; rail < shares_.size(); ++rail) credits_[rail] += static_cast<int64_t>(shares_[rail]);
  const auto best = std::ranges::max_element(credits_);
  *best -= total_;
  return static_cast<size_t>(best - credits_.begin());
}

}  // namespace theseus
