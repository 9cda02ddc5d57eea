#include "transport/rail/egress.h"

#include <algorithm>

#include "base/random.h"
#include "priority/ageing.h"

namespace theseus {
namespace {

// A preempted sender checks again after a fraction of the time that it has waited, within these bounds. That limits how
// long the rail idles after the urgent traffic ends.
constexpr uint64_t kMinRecheckNs = 200'000;
constexpr uint64_t kMaxRecheckNs = 1'000'000;
constexpr uint64_t kRecheckDivisor = 4;
constexpr uint64_t kLeastUrgent = coflow_key({.type = CoflowType::Dp});

uint64_t packed(const Urgency& urgency) {
  return static_cast<uint64_t>(static_cast<uint32_t>(urgency.job_level)) << 32 | urgency.job;
}

}  // namespace

void EgressTurn::take_part(EgressRail* rail, const Urgency& urgency) {
  if (rail == rail_ && urgency == urgency_) return;
  leave();
  rail_ = rail;
  urgency_ = urgency;
  held_since_ns_ = 0;
  aged_ = false;
  while (token_ == 0) token_ = random_u64();
}

// An entry with an expired lease is free: its owner is gone, or will find another entry when it renews.
bool EgressTurn::find_place(uint64_t now) {
  if (place_ != nullptr && place_->owner.load(std::memory_order_relaxed) == token_) return true;
  for (EgressRail::Place& place : rail_->places_) {
    uint64_t owner = place.owner.load(std::memory_order_relaxed);
    if (owner != 0 && place.until.load(std::memory_order_relaxed) > now) continue;
    if (!place.owner.compare_exchange_strong(owner, token_, std::memory_order_relaxed)) continue;
    place.until.store(0, std::memory_order_relaxed);
    place.job.store(packed(urgency_), std::memory_order_relaxed);
    place.key.store(urgency_.key, std::memory_order_relaxed);
    place_ = &place;
    until_ = 0;
    return true;
  }
  return false;  // so many wait that one more hardly matters
}

void EgressTurn::wait(uint64_t now) {
  if (rail_ == nullptr || now + EgressRail::kLeaseNs / 2 < until_ || !find_place(now)) return;
  until_ = now + EgressRail::kLeaseNs;
  place_->until.store(until_, std::memory_order_release);
}

void EgressTurn::leave() {
  if (place_ == nullptr) return;
  if (place_->owner.load(std::memory_order_relaxed) == token_) {
    place_->until.store(0, std::memory_order_relaxed);
    uint64_t own = token_;
    place_->owner.compare_exchange_strong(own, 0, std::memory_order_release);
  }
  place_ = nullptr;
  until_ = 0;
}

EgressTurn::Before EgressTurn::find_more_urgent(uint64_t now) const {
  Before found = Before::None;
  for (const EgressRail::Place& place : rail_->places_) {
    const uint64_t until = place.until.load(std::memory_order_acquire);
    // No valid entry lasts longer than a lease, so one far in the future is corrupt.
    if (until <= now || until > now + 2 * EgressRail::kLeaseNs || &place == place_) continue;
    const uint64_t job = place.job.load(std::memory_order_relaxed);
    Urgency other;
    other.job = static_cast<uint32_t>(job);
    other.job_level = static_cast<int>(job >> 32);
    other.key = place.key.load(std::memory_order_relaxed);
    if (!goes_before(other, urgency_)) continue;
    if (other.job_level != urgency_.job_level) return Before::OtherJob;
    found = Before::OwnJob;
  }
  return found;
}

bool EgressTurn::may_go(uint64_t now, uint64_t chunk_ns) {
  if (rail_ == nullptr || aged_) return true;
  if (held_since_ns_ != 0 && now < recheck_ns_) return false;
  const Before before = find_more_urgent(now);
  if (before == Before::None) {
    held_since_ns_ = 0;
    return true;
  }
  if (held_since_ns_ == 0) held_since_ns_ = now;
  const uint64_t held_ns = now - held_since_ns_;
  // Jobs of higher levels hold all that a job has for as long as its own most urgent coflows hold the least urgent.
  const uint64_t longest_ns = longest_hold_ns(before == Before::OwnJob ? urgency_.key : kLeastUrgent, chunk_ns);
  if (held_ns >= longest_ns) {
    uint64_t last = rail_->aged_at_.load(std::memory_order_relaxed);
    const bool due = now >= last + longest_ns / 2 || last > now;
    if (due && rail_->aged_at_.compare_exchange_strong(last, now, std::memory_order_relaxed)) {
      aged_ = true;
      return true;
    }
  }
  recheck_ns_ = now + std::clamp(held_ns / kRecheckDivisor, kMinRecheckNs, kMaxRecheckNs);
  return false;
}

void EgressTurn::went(uint64_t now) {
  if (!aged_) return;
  aged_ = false;
  held_since_ns_ = recheck_ns_ = now;
}

}  // namespace theseus
