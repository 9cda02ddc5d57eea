// How a connection divides its messages among its paths. Pure.
//
// Path 0, its own, carries everything while it is healthy. When that delivers far less than its link or than it used
// to, a *trial* sends half of each message over another path. If that is much faster, messages are divided among all
// paths by their rates. Trials recur, and take a bounded part of the time, until the own path has caught up.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

namespace theseus::nccl_net {

inline constexpr size_t kMaxPaths = 8;
using PathSet = uint32_t;  // a bit for each
inline constexpr PathSet kOwnPath = 1;

// A shorter message is not divided, and its time is latency rather than a rate.
inline constexpr size_t kSmallestDivided = 32 << 10;
// GPUs poll lines of this size under LL128, so no line may come in two writes.
inline constexpr size_t kLineBytes = 128;

// Of one path. A completion is seen only when somebody looks, so its time has two bounds.
struct Usage {
  uint64_t bytes = 0;    // that its NIC has delivered meanwhile, for any connection of the process
  uint64_t sure_ns = 0;  // for which it has certainly had something in flight
  uint64_t busy_ns = 0;  // for which it may have
  uint32_t parts = 0;    // of messages from kSmallestDivided on
  uint32_t starts = 0;   // after it was idle; each costs a round trip

  // In bytes per nanosecond.
  double highest_rate() const { return static_cast<double>(bytes) / static_cast<double>(sure_ns + 1); }
  double lowest_rate() const { return static_cast<double>(bytes) / static_cast<double>(busy_ns + 1); }
};

class Shares {
 public:
  using Parts = std::array<uint32_t, kMaxPaths>;

  // `megabits`: of the fastest link; 0: unknown. `window_ns`: the least time over which a rate is taken.
  Shares(size_t paths, uint32_t megabits, uint64_t window_ns);

  // The paths that should be connected.
  PathSet wanted() const { return wanted_; }
  bool spilling() const { return spilling_; }
  // The bytes of a message for each path, in their order. `usable` is not empty.
  Parts divide(uint32_t bytes, PathSet usable);
  // The path for what is not divided.
  size_t pick(uint32_t bytes, PathSet usable);

  Usage& usage(size_t path) { return usage_[path]; }
  bool review_due(uint64_t now) const { return now >= window_ends_ns_; }
  // Judges the usage so far, if there is enough of it.
  void review(uint64_t now, PathSet usable);
  // The own path has failed.
  void spill();

 private:
  PathSet carriers(PathSet usable) const { return (usable & wanted_) != 0 ? usable & wanted_ : usable; }
  double weight(size_t path) const { return on_trial_ ? 1 : weights_[path]; }
  void watch_own_path(uint64_t now);
  void begin_trial(uint64_t now);
  void judge_trial(uint64_t now, PathSet tried);
  void return_to_own_path(uint64_t now, double good_rate, uint64_t pause_ns);
  void begin_window(uint64_t now);

  const size_t paths_;
  const double link_rate_;
  const uint64_t window_ns_;
  PathSet wanted_ = kOwnPath;
  bool spilling_ = false;
  bool on_trial_ = false;
  bool own_path_failed_ = false;
  std::array<double, kMaxPaths> weights_;
  std::array<double, kMaxPaths> picked_ = {};  // bytes over weight
  std::array<Usage, kMaxPaths> usage_ = {};
  uint64_t window_ends_ns_ = 0;
  int slow_windows_ = 0;  // in a row
  int unclear_windows_ = 0;
  int vain_trials_ = 0;
  double good_rate_ = 0;  // that the own path has shown, or was found to be normal
  uint64_t trial_began_ns_ = 0;
  uint64_t trial_at_ns_ = 0;          // the earliest next one
  uint64_t routine_trial_at_ns_ = 0;  // of a path that is as fast as ever, but slower than its link
};

}  // namespace theseus::nccl_net
