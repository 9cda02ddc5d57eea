#include "select/tuning/watch.h"

#include <algorithm>
#include <cstdlib>

namespace theseus {
namespace {

// A timed request misses the selection cache, which costs microseconds.
constexpr double kSecondsBetweenWatches = 0.25;
constexpr double kSecondsForATimedRequest = 4e-3;

// The part of the job's time that rematches may cost, and the least that one is taken to cost.
constexpr double kRematchShare = 0.01;
constexpr double kCheapestRematch = 0.02;

// A NIC at half speed slows a collective by less than 2. A smaller change must last longer, since noise causes it too.
constexpr double kSmallChange = 1.3;
constexpr double kLargeChange = 2;
constexpr int kEvidenceNeeded = 8;
constexpr int kEvidenceOfLargeChange = 4;
// A load that comes and goes would otherwise keep the job in trials that change nothing.
constexpr int kMostPatience = 16;
// The wait for a late rank also lengthens the longest times, but it mostly varies more than this, or grows less.
constexpr double kSteadyDelay = 1.3;
constexpr double kLargeDelay = 4;

double factor_between(double a, double b) { return std::max(a / b, b / a); }

}  // namespace

double delay_of_some_ranks(std::span<const double> longest, double known) {
  if (longest.size() < 2 || known <= 0) return 0;
  const auto [least, most] = std::ranges::minmax(longest);
  return least > kLargeDelay * known && most < kSteadyDelay * least ? least : 0;
}

bool is_unchanged(double seconds, double known) { return factor_between(seconds, known) < kSmallChange; }

void Watch::restart(size_t choice) {
  if (has_fired_) patience_ = choice == choice_ ? std::min(2 * patience_, kMostPatience) : 1;
  choice_ = choice;
  has_fired_ = false;
  evidence_ = 0;
  unwatched_seconds_ = saved_seconds_ = 0;
}

bool Watch::take_turn(double seconds, size_t requests) {
  unwatched_seconds_ += seconds;
  const double interval = std::max(kSecondsBetweenWatches, kSecondsForATimedRequest * static_cast<double>(requests));
  if (unwatched_seconds_ < interval) return false;
  unwatched_seconds_ = 0;
  return true;
}

bool Watch::can_afford(double seconds) const {
  return saved_seconds_ >= std::max(seconds, kCheapestRematch) / kRematchShare;
}

// Savings do not pile up for a burst of rematches, but a debt stays.
void Watch::charge(double seconds) {
  saved_seconds_ = std::min(saved_seconds_ - (std::max(seconds, kCheapestRematch) / kRematchShare), 0.0);
}

bool Watch::has_changed(double seconds, double known) {
  const bool is_same = is_unchanged(seconds, known);
  const bool is_large = factor_between(seconds, known) >= kLargeChange;
  const int sign = seconds > known ? 1 : -1;
  has_confirmed_ |= is_same;
  if (is_same || sign * evidence_ < 0) evidence_ = 0;
  if (!is_same) evidence_ += sign * (is_large ? kEvidenceOfLargeChange : 1);
  has_fired_ = std::abs(evidence_) >= patience_ * kEvidenceNeeded;
  return has_fired_;
}

}  // namespace theseus
