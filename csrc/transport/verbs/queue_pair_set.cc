#include "transport/verbs/queue_pair_set.h"

#include <algorithm>
#include <utility>

namespace theseus::verbs {
namespace {

// A longer time between two ticks is a pause of the process.
constexpr uint64_t kLongestTickNs = 200'000'000;
// A NIC gives up only after half a minute with NCCL's settings, and Soft-RoCE never. So a pair has stalled if it waits
// this many times longer for a completion than pairs lately have, within these bounds.
constexpr uint64_t kStallTimeoutPerWait = 8;
constexpr uint64_t kMinStallTimeoutNs = 250'000'000;
constexpr uint64_t kFirstStallTimeoutNs = 2'500'000'000;
constexpr uint64_t kMaxStallTimeoutNs = 8'000'000'000;
// Set-up says nothing about the path: it queues behind all other connections for the firmware of both NICs.
constexpr uint64_t kOpeningTimeoutNs = 30'000'000'000;
constexpr uint64_t kProbeIntervalNs = 200'000'000;
constexpr uint64_t kUnusedTimeoutNs = 10'000'000'000;
constexpr uint64_t kMinPathBackoffNs = 100'000'000;
constexpr uint64_t kMaxPathBackoffNs = 2'000'000'000;

}  // namespace

QueuePairSet::QueuePairSet(const Options& options, uint64_t now)
    : options_(options), paths_(options.paths), now_(now), stall_timeout_ns_(kFirstStallTimeoutNs) {}

void QueuePairSet::want(PathSet paths, FabricClass fabric_class) {
  wanted_ = paths;
  class_ = fabric_class;
  open_wanted();
}

void QueuePairSet::open_wanted() {
  for_paths(wanted_, [this](size_t index) {
    const Path& path = paths_[index];
    if (now_ < path.retry_at_ns || !path.port.ok()) return;
    // One new pair at a time finds out whether a failed path works again.
    const bool failed = !path.failure.ok();
    auto open = static_cast<size_t>(std::ranges::count_if(pairs_, [&](const Pair& pair) {
      if (pair.path != index || pair.state == State::Stopped) return false;
      return failed ? pair.state != State::Ready : pair.fabric_class == class_;
    }));
    for (; open < (failed ? 1 : options_.pairs_per_path) && pairs_.size() < options_.max_pairs; ++open) {
      pairs_.push_back({++last_id_, index, class_});
      actions_.push_back({Action::Kind::Open, index, last_id_});
    }
  });
}

void QueuePairSet::enter(Pair& pair, State state) {
  if (pair.state == State::Stopped) return;
  pair.state = state;
  pair.unchanged_ns = 0;
  if (state == State::Probing) actions_.push_back({Action::Kind::Probe, pair.path, pair.id});
  if (state == State::Stopped) actions_.push_back({Action::Kind::Destroy, pair.path, pair.id});
}

bool QueuePairSet::may_give_up(size_t path) const {
  return options_.has_fallback || std::ranges::any_of(pairs_, [&](const Pair& pair) {
           return pair.path != path && pair.state == State::Ready && paths_[pair.path].port.ok() &&
                  pair.unheard_ns < kMinStallTimeoutNs;
         });
}

void QueuePairSet::set_port(size_t path, const Status& status) {
  const bool was_down = !std::exchange(paths_[path].port, status).ok();
  if (was_down && status.ok() && has_path(ready(), path)) set_failure(path, {});
  if (status.ok()) return;
  for (Pair& pair : pairs_) {
    if (pair.path == path && (pair.state == State::Opening || may_give_up(path))) fail(pair, status);
  }
  if (paths_[path].failure.ok() && (parked() || has_path(wanted_, path))) set_failure(path, status);
}

void QueuePairSet::connected(Pair& pair) {
  if (pair.state == State::Opening) enter(pair, State::Probing);
}

void QueuePairSet::drained(Pair& pair) {
  if (pair.state != State::Probing) return;
  enter(pair, State::Ready);
  set_failure(pair.path, {});
}

void QueuePairSet::fail(Pair& pair, const Status& why) {
  if (pair.state == State::Stopped) return;
  stop(pair);
  set_failure(pair.path, why);
}

void QueuePairSet::stop(Pair& pair) {
  if (!options_.stop_together) return enter(pair, State::Stopped);
  for (Pair& each : pairs_) enter(each, State::Stopped);
}

void QueuePairSet::forget(uint32_t id) {
  pairs_.remove_if([id](const Pair& pair) { return pair.id == id; });
  std::erase_if(actions_, [id](const Action& action) { return action.pair == id; });
}

void QueuePairSet::park() {
  wanted_ = 0;
  for (Pair& pair : pairs_) enter(pair, State::Stopped);
}

void QueuePairSet::set_failure(size_t path, const Status& why) {
  Path& own = paths_[path];
  if (why.ok() != own.failure.ok())
    actions_.push_back({why.ok() ? Action::Kind::PathRecovered : Action::Kind::PathFailed, path});
  own.backoff_ns = own.failure.ok() ? kMinPathBackoffNs : std::min(2 * own.backoff_ns, kMaxPathBackoffNs);
  own.retry_at_ns = why.ok() ? 0 : now_ + own.backoff_ns;
  own.failure = why;
}

void QueuePairSet::tick(uint64_t now, const Conditions& conditions) {
  const uint64_t step_ns = std::min(now - std::exchange(now_, now), kLongestTickNs);
  for (Pair& pair : pairs_) {
    if (pair.state != State::Stopped) advance_timers(pair, step_ns);
  }
  seeks_other_path_ = std::ranges::any_of(pairs_, [this](const Pair& pair) {
    return pair.state == State::Ready && pair.busy() && (has_path(stalled_, pair.path) || !paths_[pair.path].port.ok());
  });
  stalled_ = 0;
  for (Pair& pair : pairs_) {
    if (pair.state != State::Stopped) check(pair, conditions);
  }
  idle_ns_ = conditions.in_use ? 0 : idle_ns_ + step_ns;
  if (idle_ns_ < kUnusedTimeoutNs) open_wanted();
}

void QueuePairSet::advance_timers(Pair& pair, uint64_t step_ns) {
  const bool moved = std::exchange(pair.acknowledged_at_tick, pair.acknowledged) != pair.acknowledged;
  const bool was_busy = std::exchange(pair.was_busy, pair.busy());
  const bool carried = std::exchange(pair.carried, false);
  // A probe that passes at once says nothing about the time that data takes.
  if (moved && (carried || was_busy)) {
    const uint64_t waited_ns = was_busy ? pair.unchanged_ns : 0;
    const uint64_t decayed_ns = carried ? stall_timeout_ns_ - stall_timeout_ns_ / 8 : stall_timeout_ns_;
    stall_timeout_ns_ =
        std::clamp(std::max(kStallTimeoutPerWait * waited_ns, decayed_ns), kMinStallTimeoutNs, kMaxStallTimeoutNs);
  }
  pair.unchanged_ns = moved || pair.busy() != was_busy ? 0 : pair.unchanged_ns + step_ns;
  pair.unheard_ns = moved ? 0 : pair.unheard_ns + step_ns;
  pair.unused_ns = carried ? 0 : pair.unused_ns + step_ns;
}

void QueuePairSet::check(Pair& pair, const Conditions& conditions) {
  if (pair.state == State::Opening) {
    if (conditions.peer_is_silent && conditions.peer_answers != nullptr) pair.unchanged_ns = 0;
    const bool cut_off = conditions.peer_is_silent && ready() == 0;
    if (pair.unchanged_ns <= (cut_off ? kFirstStallTimeoutNs : kOpeningTimeoutNs)) return;
    return fail(pair, Status::remote("a queue pair was not set up in time: check the peer and the control network "
                                     "(NCCL_SOCKET_IFNAME)"));
  }
  if (pair.busy()) return check_stall(pair, conditions);
  const bool needed = options_.stop_together || (has_path(wanted_, pair.path) && pair.fabric_class == class_);
  if (!needed && pair.unused_ns > kUnusedTimeoutNs && conditions.may_stop()) return stop(pair);
  if ((conditions.awaits_peer || seeks_other_path_) && pair.unchanged_ns > kProbeIntervalNs)
    actions_.push_back({Action::Kind::Probe, pair.path, pair.id});
}

void QueuePairSet::check_stall(Pair& pair, const Conditions& conditions) {
  if (pair.unchanged_ns <= kMinStallTimeoutNs) return;
  const bool is_last = (ready() & ~only_path(pair.path)) == 0;
  uint64_t timeout_ns = has_path(conditions.suspect, pair.path) ? kMinStallTimeoutNs : stall_timeout_ns_;
  if (pair.state == State::Probing) timeout_ns = std::max(stall_timeout_ns_, kFirstStallTimeoutNs);
  if (is_last && options_.has_fallback) timeout_ns = kFirstStallTimeoutNs;  // the fallback is slow, but certain
  if (pair.unchanged_ns <= timeout_ns) return;
  if (!may_give_up(pair.path)) {
    stalled_ |= only_path(pair.path);
    return;
  }
  // All paths may be merely slow.
  if (pair.state == State::Ready) stall_timeout_ns_ = std::min(2 * stall_timeout_ns_, kMaxStallTimeoutNs);
  fail(pair, Status::remote("nothing comes through: check that the two ports reach each other (ib_write_bw)"));
}

std::optional<QueuePairSet::Action> QueuePairSet::next_action() {
  while (!actions_.empty()) {
    const Action action = actions_.front();
    actions_.pop_front();
    const bool needs_pair = action.kind == Action::Kind::Open || action.kind == Action::Kind::Probe;
    if (!needs_pair || find(action.pair) != nullptr) return action;
  }
  return std::nullopt;
}

QueuePairSet::Pair* QueuePairSet::find(uint32_t id) {
  const auto pair = std::ranges::find(pairs_, id, &Pair::id);
  return pair == pairs_.end() || pair->state == State::Stopped ? nullptr : &*pair;
}

PathSet QueuePairSet::ready() const {
  PathSet paths = 0;
  for (const Pair& pair : pairs_) paths |= pair.state == State::Ready ? only_path(pair.path) : 0;
  return paths;
}

PathSet QueuePairSet::troubled() const {
  PathSet paths = stalled_;
  for (size_t path = 0; path < paths_.size(); ++path) paths |= paths_[path].failure.ok() ? 0 : only_path(path);
  return paths;
}

}  // namespace theseus::verbs
