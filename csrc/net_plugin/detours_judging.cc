// The part of Detours that decides when a detour begins and ends.
#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

#include "net_plugin/detours.h"

namespace theseus::nccl_net {
namespace {

// The healthy NICs finish a call long before a slow one does, so their records must last.
constexpr uint64_t kRecentNs = 10'000'000'000;
// Connections take turns on a NIC, so the time of a single write says little.
constexpr uint32_t kWindowDeliveries = 8;
// Foreign traffic lowers the other NICs' rates for moments, in which a slow one has not recovered.
constexpr double kReferenceGain = 0.05;
// A thread that reports its deliveries late inflates the rates that others measure.
constexpr double kRateGain = 0.25;
// A path that had failed may be slow, so its load grows from this.
constexpr double kSpeedAfterFailure = 0.25;

constexpr int kDoubtfulWindows = 2;
constexpr int kProbeWindows = 2;
constexpr uint64_t kLongestProbeNs = 3'000'000'000;
constexpr uint64_t kProbePauseNs = 250'000'000;
constexpr uint64_t kRoutineProbePauseNs = 10'000'000'000;
constexpr size_t kMostDoublings = 6;

// A detour is withdrawn if it stays below this fraction of the rate without it, for some spans of several windows.
constexpr double kSlowerDetour = 0.9;
constexpr uint64_t kSpanWindows = 4;
constexpr int kSlowerSpans = 2;
constexpr double kFasterDetour = 1.1;     // for as many spans, before the job is told of a gain
constexpr uint64_t kSettlingWindows = 3;  // after which a rate no longer shows a detour's effect
constexpr int kWithdrawnWindows = 64;
// A single dip may be another connection's padding, so the first withdrawal only measures the slow path again.
constexpr int kFirstWithdrawnWindows = 8;
// Where round trips limit the rate, a path delivers whatever share it is given. So while a slow path takes about as
// long as a healthy one, its share grows by this factor.
constexpr double kLoadGrowth = 1.1;
// In short calls, an overloaded path seems to keep up for long, since detours wait behind the other NICs' own data. So
// near the rate that it had under its whole load, growth pauses once some steps of it have not raised that rate.
constexpr double kNearLimit = 1.25;
constexpr double kRaisedRate = 1.05;
constexpr int kFutileGrowths = 3;
constexpr int kGrowthPauseWindows = 24;
// In case a recovery still goes unseen, every detour ends after this many windows over its speed. Finding a slow path
// again takes at most about a hundredth of that time.
constexpr double kDetourWindows = 500;
constexpr int kSpareRetryWindows = 256;

double per_second(uint64_t bytes, uint64_t ns) {
  return 1e9 * static_cast<double>(bytes) / static_cast<double>(ns + 1);
}

}  // namespace

bool Detours::is_recent(const std::atomic<uint64_t>& at_ns, uint64_t now) {
  const uint64_t then = at_ns.load(std::memory_order_relaxed);
  return then != 0 && now < then + kRecentNs;
}

PathSet Detours::slow_own() const {
  PathSet slow = 0;
  for_paths(own_, [&](size_t path) { slow |= paths_[path].judge.slow() ? only_path(path) : 0; });
  return slow;
}

PathSet Detours::suspect(uint64_t now) const {
  PathSet found = 0;
  for_paths(wanted_, [&](size_t path) {
    if (is_recent(paths_[path].shared.path->failed_at_ns, now)) found |= only_path(path);
  });
  return found;
}

void Detours::set_troubled(PathSet paths, uint64_t now) {
  if (paths == troubled_) return;
  for_paths(paths ^ troubled_, [&](size_t index) {
    Path& path = paths_[index];
    path.shared.path->failed_at_ns = has_path(paths, index) ? now : 0;
    path.window = {};
    if (!has_path(own_, index)) return;
    path.shared.path->direct_rate = 0;
    path.judge.assume(std::min(path.judge.speed(), kSpeedAfterFailure));
    episode_ = {};
  });
  troubled_ = paths;
  end_probe(now);
  set_shares(now);
}

void Detours::judge(uint64_t now) {
  review_at_ns_ = now + timing_.window_ns / 4;
  const bool has_news = has_enough_deliveries(0, now) || paths_[0].verdicts_seen != paths_[0].shared.path->verdicts;
  for_paths(own_, [&](size_t path) { forced_ |= paths_[path].shared.nic->forces_detours.load(); });
  if (paths_.size() == 1 || (wanted_ == only_path(0) && !forced_ && !has_news)) return;
  const PathSet was_slow = slow_own();
  for_paths(wanted_, [&](size_t path) { adopt_verdict(path, now); });
  close_windows(now);
  if (has_expired()) {
    for (Path& path : paths_) path.judge.assume(1);
  }
  if (was_slow == 0 || slow_own() == 0) episode_ = {};
  if (slow_own() != 0 || probe_.windows >= kProbeWindows || now > probe_.began_at_ns + kLongestProbeNs) end_probe(now);
  set_shares(now);
}

bool Detours::has_expired() const {
  double speed = 1;
  for_paths(own_, [&](size_t path) { speed = std::min(speed, paths_[path].judge.speed()); });
  return (troubled_ & own_) == 0 && speed * (episode_.windows - episode_.retry_at_window) >= kDetourWindows;
}

// Own paths get equal parts, so the slowest sets the pace.
double Detours::direct_rate() const {
  double slowest = RateBounds::kUnbounded;
  for_paths(own_, [&](size_t path) { slowest = std::min(slowest, paths_[path].shared.path->direct_rate.load()); });
  return slowest * std::popcount(own_);
}

void Detours::adopt_verdict(size_t index, uint64_t now) {
  Path& path = paths_[index];
  const PathRecord& record = *path.shared.path;
  const uint64_t verdicts = record.verdicts;
  if (std::exchange(path.verdicts_seen, verdicts) == verdicts) return;
  const double speed = record.slow_speed;
  const bool is_slow = speed > 0 && is_recent(record.rated_at_ns, now);
  if (is_slow != path.judge.slow()) path.judge.assume(is_slow ? speed : 1);
}

// Fewer will do if they have taken as long as all should have, and at least twice their due. Otherwise a verdict would
// come the later, the more it is needed.
bool Detours::has_enough_deliveries(size_t index, uint64_t now) const {
  const Window& window = paths_[index].window;
  if (window.deliveries >= kWindowDeliveries) return true;
  if (window.sure_at_delivery_ns < kWindowDeliveries * timing_.window_ns) return false;
  const double reference = reference_for(index, window, now);
  const double expected = paths_[index].judge.speed() * (reference > 0 ? reference : probe_.usual_rate);
  return kWindowDeliveries * per_second(window.nic_bytes, window.sure_at_delivery_ns) <
         std::min(window.deliveries, kWindowDeliveries / 2) * expected;
}

// A path with a small share is seldom busy, so the busiest one ends the windows of all.
void Detours::close_windows(uint64_t now) {
  const auto has_bytes = [&](size_t index) {
    const Path& path = paths_[index];
    return static_cast<double>(path.window.bytes) >= path.judge.speed() * static_cast<double>(timing_.window_bytes) &&
           has_enough_deliveries(index, now);
  };
  // Where copies are what is slow, no path is busy for long.
  const bool span_is_over = active_ && episode_.busy_ns >= kSpanWindows * timing_.window_ns;
  bool any_is_full = false;
  for (size_t index = 0; index < paths_.size(); ++index)
    any_is_full |= (span_is_over || paths_[index].window.busy_ns >= timing_.window_ns) && has_bytes(index);
  if (!any_is_full) return;
  const uint64_t detoured = paths_[0].shared.nic->detoured;
  const bool is_direct = std::exchange(detoured_at_close_, detoured) == detoured && !active_;
  direct_windows_ = is_direct ? direct_windows_ + 1 : 0;
  for (size_t index = paths_.size(); index-- > 0;) {
    if (has_bytes(index)) close_window(index, now);
  }
  for_paths(own_, [&](size_t path) { paths_[path].shared.nic->busy_at_ns = now; });
  slow_own() == 0 ? consider_probe(now) : judge_detour();
  if (active_ && episode_.windows % kSpareRetryWindows == 0) retry_unused_spares(now);
  largest_message_ = 0;
}

// One that carries nothing cannot show that it has recovered, unless it has connections of its own.
void Detours::retry_unused_spares(uint64_t now) {
  for_paths(wanted_ & ~own_, [&](size_t index) {
    Path& path = paths_[index];
    const bool is_known_slow = path.shared.path->slow_speed > 0 && is_recent(path.shared.path->rated_at_ns, now);
    if (path.share == 0 && !is_known_slow) path.judge.assume(1);
  });
}

RateBounds Detours::rate_of(const Path& path, const Window& window) const {
  // Other connections' deliveries are counted in lumps, which a short time would turn into any rate.
  const bool is_long = window.busy_ns >= timing_.window_ns / 2;
  RateBounds rate{
      per_second(is_long ? window.nic_bytes : std::min(window.nic_bytes, window.bytes), window.busy_ns),
      has_queued(window) && is_long ? per_second(window.nic_bytes, window.sure_ns) : RateBounds::kUnbounded};
  // If the peer's NIC is the slow one, what ours delivers to other hosts proves nothing, unless that leaves no room.
  if (path.judge.slow() && rate.least < PathJudge::kRecovered * path.reference)
    rate.least = std::min(rate.least, per_second(window.slow_bytes, window.busy_ns));
  return rate;
}

void Detours::close_window(size_t index, uint64_t now) {
  Path& path = paths_[index];
  const Window window = std::exchange(path.window, {});
  // Short messages between the long ones would make a slow path seem to have recovered.
  if (!has_queued(window) && active_ && has_only_short_messages()) return;
  const RateBounds rate = rate_of(path, window);
  const bool was_slow = path.judge.slow();
  const double reference = reference_for(index, window, now);
  if (!was_slow || path.reference == 0) path.reference = reference;
  if (was_slow && reference > 0) path.reference += kReferenceGain * (reference - path.reference);
  path.delay_ns = window.byte_ns / static_cast<double>(window.bytes);
  const double grown = std::min(kLoadGrowth * path.judge.speed(), 1.0);
  path.judge.add(rate, path.reference);
  if (was_slow && active_ && !std::isinf(rate.most) && may_grow(index, rate)) path.judge.raise_to(grown);
  if (was_slow && path.reference == 0) path.judge.assume(1);
  if (probe_.path == index) ++probe_.windows;
  if (has_queued(window) || probe_.path == index) path.shared.path->loaded_at_ns = now;
  publish(index, was_slow, now);
}

// The record changes only where a measurement contradicts it, so a lightly loaded path keeps its rate.
void Detours::publish(size_t index, bool was_slow, uint64_t now) {
  Path& path = paths_[index];
  PathRecord& record = *path.shared.path;
  const RateBounds bounds = path.judge.rate();
  const double measured = std::min(std::clamp(record.rate.load(), bounds.least, bounds.most), link_rate_);
  const bool is_steady = !was_slow && record.rate > 0 && probe_.path != index && is_recent(record.rated_at_ns, now);
  record.rate = is_steady ? std::min(measured, std::lerp(record.rate.load(), measured, kRateGain)) : measured;
  record.rated_at_ns = now;
  if (!has_path(own_, index)) return;
  // Detours to other hosts may have begun before this path is found slow.
  const bool is_first_verdict = !was_slow && path.judge.slow() && record.slow_speed == 0;
  if (direct_windows_ >= kSettlingWindows || is_first_verdict) record.direct_rate = record.rate.load();
  const bool is_low = record.rate < PathJudge::kSlow * path.reference;
  if (path.judge.slow() != is_low) return;
  if ((record.slow_speed.exchange(is_low ? path.judge.speed() : 0) > 0) != is_low)
    path.verdicts_seen = ++record.verdicts;
}

bool Detours::keeps_up(size_t index) const {
  return std::ranges::any_of(paths_, [&](const Path& other) {
    return other.share > 0 && !other.judge.slow() && paths_[index].delay_ns <= kLoadGrowth * other.delay_ns;
  });
}

bool Detours::may_grow(size_t index, const RateBounds& rate) {
  Growth& growth = paths_[index].growth;
  const RateBounds usual = paths_[index].judge.rate();
  const double limit = paths_[index].shared.path->direct_rate;
  if (usual.least > kNearLimit * limit || kNearLimit * usual.most < limit) growth = {};
  if (growth.pause > 0) --growth.pause;
  if (growth.pause > 0) return false;
  if (rate.least > kRaisedRate * growth.rate) growth = {.rate = rate.least};
  if (!keeps_up(index)) return false;
  const bool has_stalled = kNearLimit * rate.least < growth.rate;  // as in a pause of the process, which shows no limit
  if (!has_stalled) ++growth.steps;
  if (growth.steps > kFutileGrowths) growth = {.pause = kGrowthPauseWindows};
  return growth.pause == 0;
}

// The median of the other NICs, so that neither a faster one nor a second slow one decides.
double Detours::reference_for(size_t index, uint64_t now, bool only_loaded) const {
  std::array<double, kMaxPaths> rates = {};
  size_t count = 0;
  for (const Path& other : paths_) {
    const PathRecord& record = *other.shared.path;
    if (other.shared.nic == paths_[index].shared.nic ||
        !is_recent(only_loaded ? record.loaded_at_ns : record.rated_at_ns, now))
      continue;
    if (const double rate = record.rate; rate > 0) rates[count++] = rate;
  }
  if (count > 1) std::ranges::sort(rates, std::greater());
  return count == 0 ? 0 : rates[(count - 1) / 2];
}

// The windows of a very slow path outlast what the others have had to send.
double Detours::reference_for(size_t index, const Window& window, uint64_t now) const {
  const uint64_t compared_at = now - std::min(now, kSpanWindows * window.busy_ns);
  return std::max(reference_for(index, compared_at, /*only_loaded=*/true),
                  reference_for(index, compared_at, /*only_loaded=*/false));
}

void Detours::consider_probe(uint64_t now) {
  const RateBounds rate = paths_[0].judge.rate();
  probe_.usual_rate = std::max(probe_.usual_rate, rate.least);
  const size_t count = paths_.size() - static_cast<size_t>(std::popcount(standby_));
  const auto own_count = static_cast<size_t>(std::popcount(own_));
  if (active_ || probe_.path.has_value() || now < probe_.next_at_ns || own_count == count) return;
  const double expected = now >= probe_.routine_at_ns ? link_rate_ : probe_.usual_rate;
  const bool is_doubtful = rate.most < PathJudge::kSlow * expected && reference_for(0, now, /*only_loaded=*/true) == 0;
  // The other NICs may have begun a moment later.
  probe_.doubtful_windows = is_doubtful ? probe_.doubtful_windows + 1 : 0;
  if (probe_.doubtful_windows < kDoubtfulWindows) return;
  // That path may be slow or dead too, so each probe takes the next.
  probe_.path = own_count + probe_.count++ % (count - own_count);
  probe_.began_at_ns = now;
  probe_.windows = probe_.doubtful_windows = 0;
}

void Detours::end_probe(uint64_t now) {
  if (!std::exchange(probe_.path, std::nullopt).has_value()) return;
  const size_t doublings = std::min(probe_.count - 1, kMostDoublings);
  probe_.next_at_ns = now + (kProbePauseNs << doublings);
  if (probe_.windows < kProbeWindows) return;
  probe_.routine_at_ns = now + (kRoutineProbePauseNs << doublings);
  probe_.usual_rate = 0;
}

void Detours::time_detour(uint64_t now, bool busy) {
  uint64_t bytes = paths_[0].shared.nic->detoured;
  for_paths(own_, [&](size_t path) { bytes += paths_[path].shared.nic->delivered; });
  if (episode_.timed_at_ns != 0) {
    episode_.bytes += bytes - episode_.bytes_at_time;
    if (busy) episode_.busy_ns += now - episode_.timed_at_ns;
  }
  episode_.timed_at_ns = busy ? now : 0;
  episode_.bytes_at_time = bytes;
}

void Detours::judge_detour() {
  Episode& episode = episode_;
  ++episode.windows;
  if (!active_) {
    episode.timed_at_ns = 0;
    // It was the path that had become slower.
    if (direct_rate() < episode.detour_rate) episode.retry_at_window = episode.windows;
    return;
  }
  episode.largest_message = std::max(episode.largest_message, largest_message_);
  // The last windows of a burst have no new message.
  if (largest_message_ > 0 && has_only_short_messages()) episode.bytes = episode.busy_ns = 0;
  if (episode.busy_ns < kSpanWindows * timing_.window_ns) return;
  episode.detour_rate = per_second(std::exchange(episode.bytes, 0), std::exchange(episode.busy_ns, 0));
  // The slow path may have become faster since it was alone. After a failure, only its present rate is known.
  double alone = direct_rate();
  for_paths(slow_own() & ~troubled_, [&](size_t path) {
    const RateBounds rate = paths_[path].judge.rate();
    alone = std::max(alone, direct_rate() > 0 ? rate.least : rate.most * std::popcount(own_));
  });
  const bool is_comparable = alone > 0 || (troubled_ & own_) != 0;
  const bool is_faster = is_comparable && episode.detour_rate > kFasterDetour * alone;
  episode.faster_spans = is_faster ? std::min(episode.faster_spans + 1, kSlowerSpans) : 0;
  if (episode.faster_spans == kSlowerSpans) episode.gains = slow_own();
  episode.slower_spans = episode.detour_rate < kSlowerDetour * direct_rate() ? episode.slower_spans + 1 : 0;
  if (episode.slower_spans < kSlowerSpans) return;
  episode.slower_spans = 0;
  const size_t earlier = std::min(episode.withdrawals++, kMostDoublings);
  episode.retry_at_window = episode.windows + (earlier == 0 ? kFirstWithdrawnWindows : kWithdrawnWindows << earlier);
}

}  // namespace theseus::nccl_net
