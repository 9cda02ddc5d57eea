// Decides whether a path is slow, from its rate over successive windows and the rate of the paths beside it. Failover
// and the net plugin both act on it. Pure.
#pragma once

#include <array>
#include <limits>

namespace theseus {

// What one window shows of a path's capacity, in bytes per second. A delivery is seen only when somebody looks, so
// there are two bounds. A path in which nothing has queued has no upper one.
struct RateBounds {
  static constexpr double kUnbounded = std::numeric_limits<double>::infinity();

  double least = 0;
  double most = kUnbounded;
};

class PathJudge {
 public:
  // Fractions of the reference. Healthy paths differ too, so a small deficit must last longer than a large one.
  static constexpr double kClearlySlow = 0.4;
  static constexpr double kSlow = 0.7;
  static constexpr double kRecovered = 0.8;

  PathJudge() { assume(1); }

  // `reference`: the rate of a healthy path; 0: unknown.
  void add(const RateBounds& window, double reference);
  // Replaces the verdict, and forgets the comparisons that led to it.
  void assume(double speed);
  // Raises a slow path's speed to at least this. Windows that have shown more still count towards its recovery.
  void raise_to(double speed);

  bool slow() const { return speed_ < 1; }
  // As a fraction of the reference; 1 unless the path is slow.
  double speed() const { return speed_; }
  // The highest fraction that one of the last three windows allows, so that a pause of the process changes nothing.
  double highest_speed() const;
  // The medians of the last three windows.
  RateBounds rate() const;

 private:
  // The latest come first.
  std::array<double, 3> least_ = {};
  std::array<double, 3> most_ = {RateBounds::kUnbounded, RateBounds::kUnbounded, RateBounds::kUnbounded};
  std::array<double, 7> fractions_ = {};  // upper bounds
  std::array<double, 3> estimates_ = {};  // while it is slow
  double speed_ = 1;
};

}  // namespace theseus
