#include "net_plugin/shares.h"

#include <algorithm>
#include <bit>
#include <limits>

namespace theseus::nccl_net {
namespace {

constexpr uint32_t kWindowParts = 4;
constexpr double kRoundTripNs = 20'000;
constexpr int kSlowWindows = 2;
constexpr int kUnclearWindows = 3;
constexpr int kDoubtfulWindows = 3;
// Fractions of a better rate. The first two differ, so that a path near the limit does not flap.
constexpr double kSlow = 0.6;
constexpr double kCaughtUp = 0.75;
constexpr double kClearlySlow = 0.25;
constexpr double kBelowLink = 0.7;
// Other paths carry their own connections too, so their rates vary. Above this fraction they get equal shares.
constexpr double kAsFast = 0.4;
constexpr double kLeastWeight = 1e-4;
constexpr uint32_t kSmallestPart = 1024;

constexpr uint64_t kPausePerTrialTime = 20;
constexpr uint64_t kMinTrialPauseNs = 250'000'000;
constexpr uint64_t kMaxTrialPauseNs = 30'000'000'000;
constexpr uint64_t kRoutinePauseNs = 2'000'000'000;
constexpr uint64_t kTrialSetUpNs = 3'000'000'000;

template <class Each>
void for_paths(PathSet paths, const Each& each) {
  for (; paths != 0; paths &= paths - 1) each(static_cast<size_t>(std::countr_zero(paths)));
}

}  // namespace

Shares::Shares(size_t paths, uint32_t megabits, uint64_t window_ns)
    : paths_(paths),
      link_rate_(megabits > 0 ? megabits / 8000.0 : std::numeric_limits<double>::infinity()),
      window_ns_(window_ns) {
  weights_.fill(1);
}

Shares::Parts Shares::divide(uint32_t bytes, PathSet usable) {
  Parts parts = {};
  const PathSet paths = carriers(usable);
  if (bytes < kSmallestDivided || std::has_single_bit(paths)) {
    parts[pick(bytes, usable)] = bytes;
    return parts;
  }
  double total = 0;
  auto fastest = static_cast<size_t>(std::countr_zero(paths));
  for_paths(paths, [&](size_t path) {
    total += weight(path);
    if (weight(path) > weight(fastest)) fastest = path;
  });
  auto lines = static_cast<uint32_t>(bytes / kLineBytes * kLineBytes);
  for_paths(paths, [&](size_t path) {
    const auto part = static_cast<uint32_t>(bytes * weight(path) / total / kLineBytes) * uint32_t{kLineBytes};
    if (part >= kSmallestPart) lines -= parts[path] = std::min(part, lines);
  });
  parts[fastest] += lines;
  *std::find_if(parts.rbegin(), parts.rend(), [](uint32_t part) { return part > 0; }) += bytes % kLineBytes;
  return parts;
}

size_t Shares::pick(uint32_t bytes, PathSet usable) {
  const PathSet paths = carriers(usable);
  auto chosen = static_cast<size_t>(std::countr_zero(paths));
  if (std::has_single_bit(paths)) return chosen;
  const auto after = [&](size_t path) { return picked_[path] + (bytes + 1.0) / weight(path); };
  for_paths(paths, [&](size_t path) {
    if (after(path) < after(chosen)) chosen = path;
  });
  picked_[chosen] = after(chosen);
  return chosen;
}

void Shares::spill() {
  own_path_failed_ = true;
  if (spilling_ || paths_ == 1) return;
  spilling_ = true;
  on_trial_ = false;
  wanted_ = (PathSet{1} << paths_) - 1;
  weights_.fill(1);
  trial_at_ns_ = 0;
}

void Shares::begin_window(uint64_t now) {
  usage_ = {};
  window_ends_ns_ = now + window_ns_;
}

void Shares::review(uint64_t now, PathSet usable) {
  if (paths_ == 1) return begin_window(now);
  if (on_trial_) return judge_trial(now, usable & wanted_);
  if (!spilling_) return watch_own_path(now);
  const bool is_back = own_path_failed_ && (usable & kOwnPath) != 0;
  if (is_back) own_path_failed_ = false;
  is_back || now >= trial_at_ns_ ? begin_trial(now) : begin_window(now);
}

void Shares::watch_own_path(uint64_t now) {
  const Usage& own = usage_[0];
  if (own.parts < kWindowParts) return;
  const double ns = static_cast<double>(own.sure_ns) - own.starts * kRoundTripNs;
  const auto is_below = [&](double rate) { return ns > 0 && static_cast<double>(own.bytes) < rate * ns; };
  const bool slow = is_below(kSlow * good_rate_) || (now >= routine_trial_at_ns_ && is_below(kBelowLink * link_rate_));
  good_rate_ = std::min(std::max(good_rate_, own.lowest_rate()), link_rate_);
  slow_windows_ = slow ? std::min(slow_windows_ + 1, kSlowWindows) : 0;
  if (slow_windows_ < kSlowWindows || now < trial_at_ns_) return begin_window(now);
  // One other path is enough to compare with. It may be slow too, so each trial takes the next.
  wanted_ = kOwnPath | PathSet{2} << (static_cast<size_t>(vain_trials_) % (paths_ - 1));
  begin_trial(now);
}

void Shares::begin_trial(uint64_t now) {
  on_trial_ = true;
  trial_began_ns_ = now;
  slow_windows_ = unclear_windows_ = 0;
  picked_ = {};
  begin_window(now);
}

// Each rate is taken at the bound that speaks against moving traffic, so a thread that looks late moves none.
void Shares::judge_trial(uint64_t now, PathSet tried) {
  // A path gets nothing if the buffers could not be registered with its NIC.
  if (std::ranges::max(usage_, {}, &Usage::parts).parts >= kWindowParts * kMaxPaths * kMaxPaths) {
    for_paths(tried & ~kOwnPath, [&](size_t path) { tried &= ~(PathSet{usage_[path].busy_ns == 0} << path); });
  }
  if ((tried & ~kOwnPath) == 0) {
    const bool gives_up = tried == kOwnPath && now >= trial_began_ns_ + kTrialSetUpNs;
    return gives_up ? return_to_own_path(now, usage_[0].lowest_rate(), kMinTrialPauseNs) : begin_window(now);
  }
  bool measured = true;
  uint64_t took_ns = 0;
  const Usage* best = nullptr;
  for_paths(tried, [&](size_t path) {
    const Usage& usage = usage_[path];
    measured &= usage.parts >= kWindowParts;
    took_ns = std::max(took_ns, usage.sure_ns);
    if (path != 0 && (best == nullptr || usage.lowest_rate() > best->lowest_rate())) best = &usage;
  });
  if (!measured || best == nullptr || best->bytes == 0) return;
  const double rate = best->lowest_rate();
  const double limit = spilling_ ? kCaughtUp : kSlow;
  const uint64_t pause_ns = std::clamp(kPausePerTrialTime * took_ns, kMinTrialPauseNs, kMaxTrialPauseNs);
  if ((tried & kOwnPath) != 0 && usage_[0].highest_rate() >= limit * rate) {
    const bool unclear = usage_[0].highest_rate() < limit * best->highest_rate();
    if (unclear && ++unclear_windows_ < kUnclearWindows) return begin_window(now);
    return return_to_own_path(now, std::max(rate, usage_[0].lowest_rate()), pause_ns);
  }
  // Another connection's trial takes a part of the own NIC for a moment.
  const bool doubtful = !spilling_ && usage_[0].highest_rate() >= kClearlySlow * rate;
  if (doubtful && ++slow_windows_ < kDoubtfulWindows) return begin_window(now);
  weights_.fill(1);
  for_paths(tried, [&](size_t path) {
    const Usage& usage = usage_[path];
    // A busy NIC shows only a part of its rate, so a slow one is also measured against what is known to be possible.
    if (path == 0 || usage.highest_rate() < kAsFast * rate)
      weights_[path] = std::max(usage.lowest_rate() / std::max(rate, good_rate_), kLeastWeight);
  });
  spilling_ = true;
  on_trial_ = false;
  wanted_ = (PathSet{1} << paths_) - 1;
  picked_ = {};
  trial_at_ns_ = now + pause_ns;
  begin_window(now);
}

void Shares::return_to_own_path(uint64_t now, double good_rate, uint64_t pause_ns) {
  // A path that has only just caught up is watched without a pause.
  trial_at_ns_ = spilling_ ? now : now + std::max(pause_ns, kMinTrialPauseNs << std::min(vain_trials_, 5));
  routine_trial_at_ns_ = now + std::max(pause_ns, kRoutinePauseNs << std::min(2 * vain_trials_, 8));
  vain_trials_ = spilling_ ? 0 : vain_trials_ + 1;
  good_rate_ = good_rate;
  spilling_ = on_trial_ = own_path_failed_ = false;
  wanted_ = kOwnPath;
  begin_window(now);
}

}  // namespace theseus::nccl_net
