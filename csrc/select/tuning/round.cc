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

void Round::fill_block(double seconds) {
  blocks_[due_].seconds = seconds;
  blocks_[due_].weight = 1;
  skip_block();
}

// Another rank may be the last at each request, so every rank's mean includes waits, and only single requests show the
// transfer. But a rank can be late only after a pause. Requests without one overlap, and only their mean says anything.
void Round::record(uint32_t block, const TimedRequest& request) {
  constexpr double kLeastPause = 1e-4;
  --unrecorded_;
  if (request.seconds <= 0) return;
  Block& timed = blocks_[block];
  if (timed.weight > 0 && request.pause > std::max(kLeastPause, request.seconds / 2)) {
    timed.after_pause = std::min(timed.after_pause, request.seconds / request.weight);
  }
  timed.seconds += request.seconds;
  timed.weight += request.weight;
}

RoundTimes Round::times() const {
  RoundTimes times;
  for (const Block& block : blocks_) {
    const double mean = block.weight > 0 ? block.seconds / block.weight : 0;
    times.longest.push_back(static_cast<float>(mean));
    times.shortest.push_back(static_cast<float>(std::min(mean, block.after_pause)));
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
