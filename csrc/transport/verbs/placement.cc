#include "transport/verbs/placement.h"

#include <algorithm>

namespace theseus::verbs {
namespace {

// Offers for messages that are sent already stay until a later message is decided, which may never come.
constexpr size_t kMaxKeptOffers = 1024;

}  // namespace

void Placements::add_offer(const Offer& offer) {
  in_use_ = true;
  offered_below_ = std::max(offered_below_, offer.sequence + 1);
  if (offers_.size() == kMaxKeptOffers) offers_.erase(offers_.begin());
  offers_[offer.sequence] = offer;
}

Placements::Target Placements::target_of(uint64_t position, uint64_t bytes) {
  const auto placing = [&] { return !placed_.empty() && placed_.back().range.end > position; };
  for (; !placing() && !undecided_.empty() && undecided_.front().range.begin < position + bytes;
       undecided_.pop_front()) {
    const Undecided& next = undecided_.front();
    if (waits(next)) return {next.range.begin - position};
    decide(next);
  }
  if (!placing()) return {bytes};
  const auto& [range, offer] = placed_.back();
  if (position < range.begin) return {std::min(bytes, range.begin - position)};
  return {std::min(bytes, range.end - position), offer.address + (position - range.begin), offer.key};
}

void Placements::decide(const Undecided& payload) {
  const auto offer = offers_.find(payload.sequence);
  if (offer != offers_.end() && offer->second.capacity >= payload.range.end - payload.range.begin) {
    placed_.push_back({payload.range, offer->second});
  }
  offers_.erase(offers_.begin(), offers_.upper_bound(payload.sequence));
}

bool Placements::waits_at(uint64_t position) const {
  return !undecided_.empty() && undecided_.front().range.begin == position && waits(undecided_.front());
}

void Placements::pass(uint64_t position) {
  while (!undecided_.empty() && undecided_.front().range.begin < position) undecided_.pop_front();
}

void Placements::forget(uint64_t position) {
  while (!placed_.empty() && placed_.front().range.end <= position) placed_.pop_front();
}

std::vector<Range> Placements::reset(uint64_t acknowledged) {
  std::vector<Range> ranges;
  for (const Placed& each : placed_) {
    if (each.range.begin < acknowledged) ranges.push_back({each.range.begin, std::min(each.range.end, acknowledged)});
  }
  placed_.clear();
  offers_.clear();
  offered_below_ = 0;
  return ranges;
}

}  // namespace theseus::verbs
