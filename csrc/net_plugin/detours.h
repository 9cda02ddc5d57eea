// How a connection divides its messages among its paths. Pure.
//
// Its *own* paths, on the NICs that NCCL has chosen, carry everything while they are healthy. A path's rate is all that
// its NIC delivers, for any connection of the host, while the path has data in flight. So sharing a NIC does not make a
// path seem slow. A PathJudge compares that rate with those that the host's other NICs reach with their own traffic. If
// they have none, one of them is measured with padding, never with the job's data.
//
// When an own path is slow or has failed, the others take a part of each message, so that all NICs finish together.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "transport/path_set.h"
#include "transport/rail/path_judge.h"

namespace theseus::nccl_net {

inline constexpr size_t kMaxPaths = 8;
inline constexpr size_t kSmallestDivided = 32 << 10;
// GPUs poll lines of this size under LL128, so no line may come in two writes.
inline constexpr size_t kLineBytes = 128;

// These two are shared by a job's processes on one host (host_records.h). They begin as zeros.
struct NicRecord {
  std::atomic<uint64_t> delivered{0};   // bytes
  std::atomic<uint64_t> over_slow{0};   // the part of them that slow paths have carried
  std::atomic<uint64_t> detoured{0};    // bytes that other NICs have delivered for it
  std::atomic<uint64_t> busy_at_ns{0};  // with connections of its own
  // For a check of the detours: its connections use all regular paths alike, whatever they measure. Never cleared.
  std::atomic<bool> forces_detours{false};
  std::atomic<bool> has_spares{false};  // a connection of its own has other paths
};
struct PathRecord {
  std::atomic<double> rate{0};  // bytes per second
  std::atomic<uint64_t> rated_at_ns{0};
  std::atomic<uint64_t> loaded_at_ns{0};  // fully; without that, the rate is only a lower bound
  std::atomic<double> direct_rate{0};     // the last that no detour has affected; 0: unknown
  std::atomic<double> slow_speed{0};      // 0: it is healthy
  std::atomic<uint64_t> verdicts{0};      // how often it has become slow or healthy
  std::atomic<uint64_t> failed_at_ns{0};
};
struct PathRecords {
  NicRecord* nic = nullptr;  // the sender's
  PathRecord* path = nullptr;
};

class Detours {
 public:
  using Parts = std::array<uint32_t, kMaxPaths>;

  struct Timing {
    uint64_t window_ns = 0;  // this and the next: the least over which a rate is taken
    uint64_t window_bytes = 0;
    uint64_t round_trip_ns = 0;  // data that arrives within this time has not queued
  };
  static constexpr Timing kRdmaTiming{1'000'000, 128 << 10, 20'000};
  static constexpr Timing kTcpTiming{25'000'000, 64 << 10, 500'000};

  // The first `own_count` of `paths` are the own ones. `megabits`: of the fastest link; 0: unknown.
  // The last `standby_count` serve only when all others have failed.
  Detours(const std::vector<PathRecords>& paths, size_t own_count, uint32_t megabits, const Timing& timing,
          size_t standby_count = 0);

  // --- Decisions.
  PathSet own() const { return own_; }
  // The paths that should be connected.
  PathSet wanted() const { return wanted_; }
  // Whether data avoids an own path, wholly or in part.
  bool active() const { return active_; }
  // Whether an own path is slow, but the detour has measured slower still.
  bool withdrawn() const { return !forced_ && episode_.windows < episode_.retry_at_window; }
  // The own paths whose detour has measured clearly faster since the last call.
  PathSet take_gains() { return std::exchange(episode_.gains, 0); }
  // The fraction of the data that a path should carry.
  double share(size_t path) const { return paths_[path].share; }
  // The bytes of a message for each path, in their order. `usable` is not empty.
  Parts divide(uint32_t bytes, PathSet usable);
  // The path for what is not divided.
  size_t pick(uint32_t bytes, PathSet usable);
  // The path that should be given more padding now, which its receiver discards.
  std::optional<size_t> needs_padding() const;
  // The paths that have just failed for some connection of the host.
  PathSet suspect(uint64_t now) const;

  // --- Events. The bytes include padding.
  uint64_t in_flight(size_t path) const { return paths_[path].posted - paths_[path].settled; }
  // If nothing was in flight on the path, skip() must follow.
  void posted(size_t path, uint64_t bytes) { paths_[path].posted += bytes; }
  void delivered(size_t path, uint64_t bytes);
  // They will not be delivered over this path.
  void lost(size_t path, uint64_t bytes) { paths_[path].settled += bytes; }
  // After each poll of a path that had something in flight. `now` was read before the poll.
  void look(size_t path, uint64_t now);
  // The same, if the time since the last look says nothing about the path.
  void skip(size_t path, uint64_t now);
  // The paths that have failed or stand still.
  void set_troubled(PathSet paths, uint64_t now);
  // After the looks. `busy`: a message has been on its way, at either end, ever since the last call.
  void review(uint64_t now, bool busy) {
    if (active_) time_detour(now, busy);
    if (now >= review_at_ns_) judge(now);
  }

 private:
  struct Window {
    uint64_t nic_bytes = 0;
    uint64_t slow_bytes = 0;           // the part of them that slow paths have carried
    uint64_t bytes = 0;                // of this connection
    uint64_t sure_ns = 0;              // for which the path has certainly had something in flight
    uint64_t busy_ns = 0;              // for which it may have
    uint64_t sure_at_delivery_ns = 0;  // the latest
    uint32_t deliveries = 0;
    double byte_ns = 0;  // the sum of the times that its bytes were in flight
  };
  // Of a slow path's share, beyond what its rate has shown.
  struct Growth {
    double rate = 0;  // at its last rise
    int steps = 0;    // since then
    int pause = 0;    // windows
  };
  struct Path {
    PathRecords shared;
    uint64_t posted = 0;  // bytes
    uint64_t settled = 0;
    // At the last look.
    uint64_t looked_at_ns = 0;
    uint64_t posted_at_look = 0;
    uint64_t nic_bytes_at_look = 0;
    uint64_t slow_bytes_at_look = 0;
    Window window = {};
    PathJudge judge = {};
    double reference = 0;  // the latest
    uint64_t verdicts_seen = 0;
    Growth growth = {};
    double share = 0;
    double delay_ns = 0;  // the mean of its last window
    double saved = 0;     // bytes that were too few for a part
    double owed = 0;      // bytes of undivided messages
  };
  // The measurement of another path with padding.
  struct Probe {
    std::optional<size_t> path;
    int windows = 0;
    int doubtful_windows = 0;  // of the first own path, in a row
    size_t count = 0;          // so far
    uint64_t began_at_ns = 0;
    uint64_t next_at_ns = 0;
    uint64_t routine_at_ns = 0;  // for an own path that is as fast as ever, but slower than its link
    double usual_rate = 0;       // of the first own path
  };
  // From the moment when an own path is found slow, until all are healthy.
  struct Episode {
    double detour_rate = 0;  // of the own NICs' connections, in the last span
    uint32_t largest_message = 0;
    int windows = 0;
    int slower_spans = 0;  // this and the next: in a row
    int faster_spans = 0;
    PathSet gains = 0;
    size_t withdrawals = 0;
    int retry_at_window = 0;
    // Of the current span.
    uint64_t bytes = 0;
    uint64_t busy_ns = 0;
    uint64_t timed_at_ns = 0;
    uint64_t bytes_at_time = 0;
  };

  // detours.cc
  PathSet carriers(PathSet usable) const;
  double weight(size_t path) const;
  void set_shares(uint64_t now);

  // detours_judging.cc
  void judge(uint64_t now);
  void adopt_verdict(size_t index, uint64_t now);
  bool has_enough_deliveries(size_t index, uint64_t now) const;
  void close_windows(uint64_t now);
  RateBounds rate_of(const Path& path, const Window& window) const;
  void close_window(size_t index, uint64_t now);
  double reference_for(size_t index, uint64_t now, bool only_loaded) const;
  double reference_for(size_t index, const Window& window, uint64_t now) const;
  void publish(size_t index, bool was_slow, uint64_t now);
  bool keeps_up(size_t index) const;
  bool may_grow(size_t index, const RateBounds& rate);
  void retry_unused_spares(uint64_t now);
  void consider_probe(uint64_t now);
  void end_probe(uint64_t now);
  void time_detour(uint64_t now, bool busy);
  void judge_detour();
  PathSet slow_own() const;
  double direct_rate() const;
  bool has_queued(const Window& window) const {
    return window.byte_ns > static_cast<double>(window.bytes) * static_cast<double>(timing_.round_trip_ns);
  }
  bool has_expired() const;
  bool has_only_short_messages() const { return largest_message_ < episode_.largest_message / 2; }
  static bool is_recent(const std::atomic<uint64_t>& at_ns, uint64_t now);

  std::vector<Path> paths_;
  const PathSet own_;
  const PathSet standby_;
  const double link_rate_;
  const Timing timing_;
  PathSet wanted_;
  PathSet troubled_ = 0;
  bool active_ = false;
  bool forced_ = false;
  uint64_t review_at_ns_ = 0;
  uint32_t largest_message_ = 0;  // since windows were last closed
  uint64_t detoured_at_close_ = 0;
  uint64_t direct_windows_ = 0;  // in a row, in which no connection of the own NIC has taken a detour
  Probe probe_;
  Episode episode_;
};

}  // namespace theseus::nccl_net
