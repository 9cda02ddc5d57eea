// The part of Detours that counts and divides bytes.
#include "net_plugin/detours.h"

#include <algorithm>
#include <bit>
#include <utility>

namespace theseus::nccl_net {
namespace {

constexpr uint32_t kSmallestPart = 1024;
// A path without a share serves if no other can.
constexpr double kLeastWeight = 1e-6;

}  // namespace

Detours::Detours(const std::vector<PathRecords>& paths, size_t own_count, uint32_t megabits, const Timing& timing,
                 size_t standby_count)
    : own_(first_paths(own_count)),
      standby_(first_paths(paths.size()) & ~first_paths(paths.size() - standby_count)),
      link_rate_(megabits > 0 ? megabits * 1e6 / 8 : RateBounds::kUnbounded),
      timing_(timing),
      wanted_(own_) {
  for (const PathRecords& shared : paths) paths_.push_back({shared});
  if (paths.size() > own_count + standby_count) paths[0].nic->has_spares = true;
  set_shares(0);
}

void Detours::delivered(size_t path, uint64_t bytes) {
  Path& own = paths_[path];
  own.settled += bytes;
  own.window.bytes += bytes;
  if (bytes > 0) {
    ++own.window.deliveries;
    own.window.sure_at_delivery_ns = own.window.sure_ns;
  }
  own.shared.nic->delivered.fetch_add(bytes, std::memory_order_relaxed);
  if (own.judge.slow()) own.shared.nic->over_slow.fetch_add(bytes, std::memory_order_relaxed);
  if (active_ && !has_path(own_, path)) paths_[0].shared.nic->detoured.fetch_add(bytes, std::memory_order_relaxed);
}

void Detours::look(size_t path, uint64_t now) {
  Path& own = paths_[path];
  const uint64_t span_ns = now - std::min(now, own.looked_at_ns);
  own.window.busy_ns += span_ns;
  if (own.settled < own.posted_at_look) {
    own.window.sure_ns += span_ns;
    own.window.byte_ns += static_cast<double>(own.posted_at_look - own.settled) * static_cast<double>(span_ns);
  }
  const uint64_t before = own.nic_bytes_at_look, slow_before = own.slow_bytes_at_look;
  skip(path, now);
  own.window.nic_bytes += own.nic_bytes_at_look - before;
  own.window.slow_bytes += own.slow_bytes_at_look - slow_before;
}

void Detours::skip(size_t path, uint64_t now) {
  Path& own = paths_[path];
  own.looked_at_ns = now;
  own.posted_at_look = own.posted;
  own.nic_bytes_at_look = own.shared.nic->delivered.load(std::memory_order_relaxed);
  own.slow_bytes_at_look = own.shared.nic->over_slow.load(std::memory_order_relaxed);
}

// NCCL gives all NICs that it uses the same load, so each has a load of 1 or 0. If that were spread by the speeds, all
// would finish together. What the own paths have beyond that goes to the others, in proportion to the room they have.
void Detours::set_shares(uint64_t now) {
  const PathSet regular = first_paths(paths_.size()) & ~standby_;
  const PathSet all = (regular & ~troubled_) == 0 ? regular | standby_ : regular;
  active_ = paths_.size() > 1 && (forced_ || (troubled_ & own_) != 0 || (slow_own() != 0 && !withdrawn()));
  wanted_ = active_ ? all : own_ | (probe_.path.has_value() ? only_path(*probe_.path) : 0);
  const double equal = 1.0 / std::popcount(own_);
  for_paths(regular | standby_, [&](size_t path) { paths_[path].share = has_path(own_, path) ? equal : 0; });
  if (!active_) return;
  if (const PathSet sound = all & ~troubled_; forced_ && sound != 0) {
    for_paths(all, [&](size_t path) { paths_[path].share = has_path(sound, path) ? 1.0 / std::popcount(sound) : 0; });
    return;
  }
  std::array<double, kMaxPaths> speeds = {}, loads = {};
  double total_speed = 0, total_load = 0;
  for_paths(all, [&](size_t path) {
    const bool is_loaded =
        has_path(own_, path) || (!has_path(standby_, path) && is_recent(paths_[path].shared.nic->busy_at_ns, now));
    total_speed += speeds[path] = has_path(troubled_, path) ? 0 : paths_[path].judge.speed();
    total_load += loads[path] = is_loaded ? 1 : 0;
  });
  if (total_speed == 0) return;
  const auto room = [&](size_t path) { return speeds[path] * total_load / total_speed - loads[path]; };
  double excess = 0, total_room = 0;
  for_paths(all, [&](size_t path) { total_room += std::max(room(path), 0.0); });
  for_paths(own_, [&](size_t path) { excess -= std::min(room(path), 0.0); });
  for_paths(all, [&](size_t path) {
    const double change = room(path) > 0 ? excess * room(path) / total_room : has_path(own_, path) ? room(path) : 0;
    paths_[path].share += equal * change;
  });
}

PathSet Detours::carriers(PathSet usable) const { return !active_ && (usable & own_) != 0 ? usable & own_ : usable; }

double Detours::weight(size_t path) const { return std::max(paths_[path].share, kLeastWeight); }

Detours::Parts Detours::divide(uint32_t bytes, PathSet usable) {
  // The time of short messages is mostly round trips, which would lower the rate that the long ones show.
  if (active_ && largest_message_ > 0 && has_only_short_messages() && bytes >= episode_.largest_message / 2) {
    for (Path& path : paths_) {
      if (!has_queued(path.window)) path.window = {};
    }
  }
  // Earlier messages do not compare, since a sender may cut long ones into blocks during a detour.
  if (active_) largest_message_ = std::max(largest_message_, bytes);
  Parts parts = {};
  const PathSet paths = carriers(usable);
  if (bytes < kSmallestDivided || std::has_single_bit(paths)) {
    parts[pick(bytes, usable)] = bytes;
    return parts;
  }
  double total = 0;
  size_t fastest = lowest_path(paths);
  for_paths(paths, [&](size_t path) {
    total += weight(path);
    if (weight(path) > weight(fastest)) fastest = path;
  });
  auto lines = static_cast<uint32_t>(bytes / kLineBytes * kLineBytes);
  for_paths(paths, [&](size_t path) {
    // A very slow path saves up for a part, since without any it could not show that it has recovered.
    double& due = paths_[path].saved += bytes * weight(path) / total;
    if (due < kSmallestPart) return;
    const auto part = static_cast<uint32_t>(std::min<double>(std::exchange(due, 0), lines));
    lines -= parts[path] = part - part % uint32_t{kLineBytes};
  });
  parts[fastest] += lines;
  *std::find_if(parts.rbegin(), parts.rend(), [](uint32_t part) { return part > 0; }) += bytes % kLineBytes;
  return parts;
}

// Each path earns its share of every message, and the one that is owed the most takes it.
size_t Detours::pick(uint32_t bytes, PathSet usable) {
  const PathSet paths = carriers(usable);
  size_t chosen = lowest_path(paths);
  if (std::has_single_bit(paths)) return chosen;
  double total = 0;
  for_paths(paths, [&](size_t path) { total += weight(path); });
  const auto rank = [&](size_t path) { return std::pair(weight(path) > kLeastWeight, paths_[path].owed); };
  for_paths(paths, [&](size_t path) {
    paths_[path].owed += (bytes + 1.0) * weight(path) / total;
    if (rank(path) > rank(chosen)) chosen = path;
  });
  paths_[chosen].owed -= bytes + 1.0;
  return chosen;
}

// With as much in flight as the own path, its rate is limited by the same round trips.
std::optional<size_t> Detours::needs_padding() const {
  return probe_.path.has_value() && in_flight(*probe_.path) < in_flight(0) ? probe_.path : std::nullopt;
}

}  // namespace theseus::nccl_net
