#include "select/balance/striping.h"

#include <algorithm>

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

}  // namespace theseus
