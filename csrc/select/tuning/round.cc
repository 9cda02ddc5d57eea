#include "select/tuning/round.h"

#include <algorithm>
#include <utility>

namespace theseus {

Round::Round(const std::vector<size_t>& order, size_t length, size_t warm) : length_(length) {
  for (const size_t entrant : order) {
    const bool warms_up = std::exchange(warm, entrant) != entrant;
    blocks_.push_back({entrant, warms_up, warms_up ? length + 1 : length});
    requests_left_ += blocks_.back().left;
  }
}

size_t Round::cost() const { return size() + static_cast<size_t>(std::ranges::count(blocks_, true, &Block::warms_up)); }

std::optional<uint32_t> Round::issue() {
  const auto block = static_cast<uint32_t>(due_);
  const size_t left = blocks_[block].left--;
  --requests_left_;
  if (left == 1) ++due_;
  if (left > length_) return std::nullopt;
  ++unrecorded_;
  return block;
}

void Round::skip_block() { requests_left_ -= std::exchange(blocks_[due_++].left, 0); }

void Round::record(uint32_t block, double seconds, double weight) {
  --unrecorded_;
  if (seconds <= 0) return;
  blocks_[block].seconds += seconds;
  blocks_[block].weight += weight;
}

std::vector<float> Round::times() const {
  std::vector<float> times;
  times.reserve(size());
  for (const Block& block : blocks_) {
    times.push_back(block.weight > 0 ? static_cast<float>(block.seconds / block.weight) : 0.0F);
  }
  return times;
}

double Round::reference_for(size_t block, std::span<const float> agreed) const {
  std::vector<std::pair<size_t, float>> by_distance;
  for (size_t other = 0; other < size(); ++other) {
    if (entrant_of(other) != entrant_of(0) || agreed[other] <= 0) continue;
    by_distance.emplace_back(std::max(block, other) - std::min(block, other), agreed[other]);
  }
  if (by_distance.empty()) return 0;
  std::ranges::sort(by_distance);
  return std::min(by_distance[0].second, by_distance[by_distance.size() > 1 ? 1 : 0].second);
}

}  // namespace theseus
