#include "transport/rail/path_judge.h"

#include <algorithm>
#include <cmath>
#include <span>

namespace theseus {
namespace {

constexpr double kLowestSpeed = 0.005;
// A slow path gets less to carry, and may then show no limit. Its load grows by this factor until it shows one again.
constexpr double kSpeedGrowth = 2;

void push_latest(std::span<double> values, double value) {
  std::shift_right(values.begin(), values.end(), 1);
  values[0] = value;
}

double median_of_latest(std::span<const double> values) {
  return std::clamp(values[0], std::min(values[1], values[2]), std::max(values[1], values[2]));
}

}  // namespace

void PathJudge::add(const RateBounds& window, double reference) {
  push_latest(least_, window.least);
  push_latest(most_, window.most);
  if (reference <= 0) return;
  push_latest(fractions_, window.most / reference);
  if (slow()) {
    const double least = window.least / reference;
    const double likely = std::isinf(window.most) ? window.most : std::sqrt(least * fractions_[0]);
    push_latest(estimates_, std::max(least, std::min(likely, kSpeedGrowth * speed_)));
  } else {
    const auto good_windows = std::ranges::count_if(fractions_, [](double each) { return each >= kSlow; });
    if (highest_speed() >= kClearlySlow && good_windows > 1) return;
    estimates_.fill(median_of_latest(fractions_));
  }
  const bool recovered = std::ranges::min(estimates_) >= kRecovered;
  speed_ = recovered ? 1 : std::clamp(median_of_latest(estimates_), kLowestSpeed, kRecovered);
}

void PathJudge::assume(double speed) {
  speed_ = speed;
  estimates_.fill(speed);
  fractions_.fill(RateBounds::kUnbounded);
}

void PathJudge::raise_to(double speed) {
  if (speed <= speed_) return;
  const auto shown = estimates_;
  assume(speed);
  std::ranges::transform(shown, estimates_.begin(), [speed](double each) { return std::max(each, speed); });
}

double PathJudge::highest_speed() const { return std::max({fractions_[0], fractions_[1], fractions_[2]}); }

RateBounds PathJudge::rate() const { return {median_of_latest(least_), median_of_latest(most_)}; }

}  // namespace theseus
