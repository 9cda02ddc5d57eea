#include "transport/multirail/failover.h"

#include <algorithm>
#include <utility>

#include "base/env.h"
#include "base/log.h"

namespace theseus {
namespace {

// Paths are assessed at most this often, and more rarely when there are many ports.
constexpr uint64_t kAssessNs = 2'000'000;
constexpr uint64_t kAssessPerPortNs = 80'000;
constexpr uint64_t kMaxAssessNs = 15'000'000;  // PathMeter takes twice as long a gap for a pause of the process
// A path stands still when nothing is acknowledged for longer than a delayed acknowledgement takes (40 ms) plus the
// wait in the NICs' queues. That is measured in rounds, in which the best path to the peer moves a few pieces.
constexpr uint64_t kStandstillNs = 50'000'000;
// A lone path may wait behind the queues of all connections that share its two NICs.
constexpr uint64_t kLoneStandstillNs = 250'000'000;
constexpr double kPieceBytes = 64 << 10;
constexpr double kRoundPieces = 4;
constexpr double kStandstillRounds = 1.5;
constexpr uint64_t kUnknownRoundNsPerPeer = 20'000'000;
constexpr uint64_t kMaxRoundNs = 2'000'000'000;
// Of the best other path's rate. Healed plans leave out a NIC below about this, and load the others by their rates.
constexpr double kAvoidedSpeed = 0.2;
// A lightly loaded path may be slow. These bound how much later it is found dead.
constexpr double kLeastLoad = 0.125;
constexpr double kMaxLightRoundNs = 250e6;
// A path offloads a slow one only with a rate this recent: a plan may have left an idle rail out for a reason.
constexpr uint64_t kMaxRateAgeNs = 1'000'000'000;
// A trial message may share its NIC, so it passes at this fraction of the usual rate. The backoff between trials
// doubles when one fails, or when the path fails again soon after one passed.
constexpr double kTrialFraction = 0.25;
constexpr uint64_t kRelapseNs = 5'000'000'000;
constexpr uint64_t kTrialSlackNs = 6'000'000;  // an assessment comes late
constexpr uint64_t kArmedNs = 20'000'000;      // for a port's next message, before another port is tried
constexpr uint64_t kMinTrialBackoffNs = 250'000'000;
constexpr uint64_t kMaxTrialBackoffNs = 4'000'000'000;
// An avoided path that was not needed for this long is restored without a trial: its measurements are stale.
constexpr uint64_t kStaleNs = 3'000'000'000;

void set_avoided(RailSendPort& port, bool avoided) {
  port.pause(avoided);
  avoided ? port.flow().suspect.fetch_add(1, std::memory_order_relaxed)
          : port.flow().suspect.fetch_sub(1, std::memory_order_relaxed);
}

}  // namespace

// Flow counters outlive the communicator, and must not count its ports as avoided.
RailFailover::~RailFailover() {
  for (auto& [rank, peer] : peers_) {
    for (Path& path : peer.paths) restore(path);
  }
}

// Spare connections open with the first port to a peer, on its pair and the next, so that failover need not wait. A
// user that replaces plain sockets has a MultiRail for each, and gets them only once a message is stuck.
void RailFailover::add(RailSendPort* port, const PeerRails& rails) {
  const Route& own = port->route();
  Peer& peer = peers_[own.peer];
  while (peer.paths.size() < rails.pairs.size()) {
    const size_t pair = peer.paths.size();
    Path& path = peer.paths.emplace_back();
    path.rail = rails.pairs[pair].own;
    path.spare_channel = spare_channel(rails.pairs, pair, &RailPair::peer);
    path.backup = std::cmp_greater_equal(pair, rails.primary);
    path.lone = path.backup || rails.primary == 1;
  }
  const auto pair = static_cast<size_t>(own.pair);
  peer.paths[pair].ports.push_back(port);
  ++ports_;
  const size_t next = (pair + 1) % peer.paths.size();
  for (const size_t each : {pair, next}) {
    if (!context_.like_plain_tcp || context_.paced()) open_spare(own.peer, peer, each);  // for the receipts
  }
  // Without reconnection no spare opens later, so the further pairs of these two NICs get theirs now.
  if (!context_.reconnects) {
    for (size_t each = 0; each < peer.paths.size(); ++each) {
      const int rail = peer.paths[each].rail;
      if (rail == own.rail || rail == peer.paths[next].rail) open_spare(own.peer, peer, each);
    }
  }
  if (peer.paths[pair].state == State::Bad) set_avoided(*port, true);
}

void RailFailover::open_spare(int rank, Peer& peer, size_t pair) {
  std::unique_ptr<SpareSender>& spare = peer.paths[pair].spare;
  if (spare != nullptr) return;
  Result<Route> route = route_to_(rank, static_cast<int>(pair));
  if (!route.ok()) return;
  route->channel = peer.paths[pair].spare_channel;
  spare = std::make_unique<SpareSender>(context_, std::move(*route));
}

// Only while messages wait, so that a peer that has left is not connected to again.
void RailFailover::renew_spares(int rank, Peer& peer, uint64_t now) {
  const auto most_ns = static_cast<uint64_t>(RailSender::silence_limit() * 1e9);
  bool needed = false;
  bool stuck = false;
  for (const Path& path : peer.paths) {
    // By then failover would have delivered a message over the next rail.
    const uint64_t limit = std::min(2 * standstill_limit_ns(peer, path), most_ns);
    for (const RailSendPort* port : path.ports) {
      needed |= port->unsettled() && port->status().ok();
      stuck |= port->waiting_ns(now) > limit && port->sender().unheard_ns(now) > limit;
    }
  }
  for (size_t pair = 0; needed && pair < peer.paths.size(); ++pair) {
    if (stuck) open_spare(rank, peer, pair);
    if (peer.paths[pair].spare != nullptr) peer.paths[pair].spare->reconnect(now);
  }
}

void RailFailover::check_idle_spares(int peer, uint64_t now) {
  const auto found = peers_.find(peer);
  if (found == peers_.end()) return;
  for (const Path& path : found->second.paths) {
    if (path.spare != nullptr) path.spare->check_idle(now);
  }
}

std::vector<const RailSender*> RailFailover::spares_to(int peer) const {
  std::vector<const RailSender*> senders;
  const auto found = peers_.find(peer);
  if (found == peers_.end()) return senders;
  for (const Path& path : found->second.paths) {
    if (path.spare != nullptr) senders.push_back(&path.spare->sender());
  }
  return senders;
}

void RailFailover::progress(uint64_t now) {
  if (now >= assess_at_ns_) {
    assess_at_ns_ = now + std::clamp(kAssessPerPortNs * ports_, kAssessNs, kMaxAssessNs);
    active_ = false;
    for (auto& [rank, peer] : peers_) {
      peer.round_ns = round_ns(peer);
      for (Path& path : peer.paths) measure(path, now, peer.round_ns);
      if (context_.reconnects) renew_spares(rank, peer, now);
      for (Path& path : peer.paths) decide(peer, path, now);
      peer.active = busy(peer);
      active_ |= peer.active;
    }
  }
  if (!active_) return;
  for (auto& [rank, peer] : peers_) {
    for (bool more = peer.active; more;) {
      more = resend(peer, now);
      drive_spares(peer, now);
    }
  }
}

// Where many connections share a NIC, each gets its pieces far apart, and a rate over a shorter time is noise.
uint64_t RailFailover::round_ns(const Peer& peer) const {
  double steady = 0;
  for (const Path& path : peer.paths) {
    if (!path.backup) steady = std::max(steady, path.meter.steady_rate());
  }
  if (steady <= 0) return std::min(kUnknownRoundNsPerPeer * peers_.size(), kMaxRoundNs);
  return static_cast<uint64_t>(std::min(kRoundPieces * kPieceBytes * 1e9 / steady, static_cast<double>(kMaxRoundNs)));
}

uint64_t RailFailover::standstill_limit_ns(const Peer& peer, const Path& path) {
  const auto round = static_cast<double>(peer.round_ns);
  const double own_round = std::max(round, std::min(round / path.load, kMaxLightRoundNs));
  const uint64_t limit = kStandstillNs + static_cast<uint64_t>(kStandstillRounds * own_round);
  return path.lone ? std::max(limit, kLoneStandstillNs) : limit;
}

// A rail that a plan has left out keeps the rate that it had under another load, so rails in use count first.
double RailFailover::best_other_rate(const Peer& peer, const Path& path, uint64_t now) {
  double best = 0;
  double best_in_use = 0;
  for (const Path& other : peer.paths) {
    if (&other == &path || other.backup || path.backup) continue;
    const double rate = other.meter.sustained_rate();
    best = std::max(best, rate);
    if (now <= other.meter.heard_at_ns() + kMaxRateAgeNs) best_in_use = std::max(best_in_use, rate);
  }
  return best_in_use > 0 ? best_in_use : best;
}

// On a lightly used path a token bucket lets bursts through that no trial can match, so the worst rate counts.
double RailFailover::worst_good_rate(const Peer& peer, const Path& path, uint64_t now) {
  double worst = 0;
  for (const Path& other : peer.paths) {
    const double rate = other.meter.rate();
    if (&other == &path || rate <= 0 || other.state != State::Good) continue;
    worst = worst > 0 ? std::min(worst, rate) : rate;
  }
  return worst > 0 ? worst : best_other_rate(peer, path, now);
}

bool RailFailover::has_other(const Peer& peer, const Path& path) {
  return std::ranges::any_of(peer.paths, [&path](const Path& other) { return &other != &path && other.can_resend(); });
}

bool RailFailover::has_other_rail(const Route& route) const {
  const auto found = peers_.find(route.peer);
  return found != peers_.end() && std::ranges::any_of(found->second.paths, [&route](const Path& path) {
           return path.spare != nullptr && path.spare->alive() && path.spare->sender().route().pair != route.pair;
         });
}

bool RailFailover::heard_elsewhere(const Peer& peer, const Path& path, uint64_t now) {
  const auto timeout_ns = static_cast<uint64_t>(settings::heartbeat_timeout() * 1e9);
  return std::ranges::any_of(peer.paths, [&](const Path& other) {
    return &other != &path && other.meter.heard_at_ns() != 0 && now < other.meter.heard_at_ns() + timeout_ns;
  });
}

bool RailFailover::heard_elsewhere(const Route& route, uint64_t now) const {
  const auto found = peers_.find(route.peer);
  return found != peers_.end() &&
         heard_elsewhere(found->second, found->second.paths[static_cast<size_t>(route.pair)], now);
}

void RailFailover::measure(Path& path, uint64_t now, uint64_t window_ns) {
  PathSample sample;
  double load = 0;
  for (RailSendPort* port : path.ports) {
    if (port->unsettled()) {
      port->sample(now);
      load = std::max<double>({load, port->load(), kLeastLoad});
    } else if (port->in_flight()) {
      port->sample(now);  // a receipt has settled its messages, but their bytes would seem to stand still
    }
    port->add_to(sample);
  }
  if (load == 0 && path.spare != nullptr && path.spare->in_flight_bytes() > 0) load = 1;
  if (load > 0) path.load = load;
  if (path.spare != nullptr) path.spare->add_to(sample);
  path.meter.measure(now, sample, window_ns);
}

void RailFailover::decide(Peer& peer, Path& path, uint64_t now) {
  if (path.ports.empty() && path.spare == nullptr) return;
  if (path.meter.rate() > 0 && path.state != State::Bad) {
    for (RailSendPort* port : path.ports) port->fit_buffer(path.meter.rate(), path.meter.steady_rate());
  }
  if (!has_other(peer, path)) {
    if (path.state != State::Good) restore(path);
    return;
  }
  const double best = path.load * best_other_rate(peer, path, now);
  const uint64_t limit = standstill_limit_ns(peer, path);
  const bool stands_still = path.meter.standstill_ns(now) > limit;
  if (path.state == State::Bad) {
    // While all paths were avoided, this one may have been given messages of the others.
    if (stands_still && path.spare != nullptr) path.spare->give_back();
    return try_to_restore(path, path.load * worst_good_rate(peer, path, now), path.lone ? limit : 0, now);
  }
  if (std::ranges::any_of(path.ports, &RailSendPort::lost_in_use)) return avoid(path, now, "lost a connection");
  if (stands_still) {
    // If the peer does not read, the other paths stand still too. One message tells the two cases apart.
    const uint64_t since = path.meter.moved_at_ns() + limit / 2;
    for (const Path& other : peer.paths) {
      if (&other != &path && other.meter.heard_at_ns() > since) return avoid(path, now, "stands still");
    }
    if (now < path.probe.next_at_ns) return;
    path.probe.next_at_ns = now + limit;
    return probe(peer, path, now);
  }
  const std::optional<RateBounds> window = path.meter.take_window(best);
  if (!window.has_value()) return;
  path.judge.add(*window, best);
  const double speed = path.judge.highest_speed();
  if (speed < kAvoidedSpeed) return avoid(path, now, "is far slower than another");
  const State state = speed < PathJudge::kClearlySlow ? State::Slow : State::Good;
  if (state == path.state) return;
  log_change(path, state == State::Slow ? "is slower than another: idle rails take its backlog" : "has caught up");
  path.state = state;
}

// Resends the path's oldest message, each time over another rail. If only the path's spare connection has something in
// flight, the path delays other paths' messages and is avoided.
void RailFailover::probe(Peer& peer, Path& path, uint64_t now) {
  Probe& probe = path.probe;
  if (probe.port != nullptr) std::exchange(probe.port, nullptr)->update(&SendWindow::unassign, probe.sequence);
  for (RailSendPort* port : path.ports) {
    const std::optional<uint64_t> sequence = port->next_to_resend(Resend::All);
    if (!sequence.has_value()) continue;
    if (resend_one(peer, path, *port, Resend::All, now)) probe = {probe.next_at_ns, port, *sequence};
    return;
  }
  avoid(path, now, "delays other rails' messages");
}

void RailFailover::log_change(const Path& path, const std::string& change) {
  if (path.ports.empty()) return;
  THESEUS_INFO(kLogNet, "failover: the path to %s %s (%.1f MB/s lately)",
               path.ports.front()->route().describe().c_str(), change.c_str(), path.meter.rate() / 1e6);
}

void RailFailover::avoid(Path& path, uint64_t now, const char* reason) {
  log_change(path, std::string(reason) + ", and is avoided");
  path.restart_as(State::Bad);
  path.needed_at_ns = now;
  Trial& trial = path.trial;
  const bool relapse = trial.passed_at_ns != 0 && now < trial.passed_at_ns + kRelapseNs;
  trial.phase = Trial::Phase::None;
  trial.backoff_ns = relapse ? std::min(2 * trial.backoff_ns, kMaxTrialBackoffNs) : kMinTrialBackoffNs;
  trial.at_ns = relapse ? now + trial.backoff_ns : now;
  for (RailSendPort* port : path.ports) set_avoided(*port, true);
  if (path.spare != nullptr) path.spare->give_back();
}

void RailFailover::restore(Path& path) {
  if (path.state == State::Bad) {
    for (RailSendPort* port : path.ports) set_avoided(*port, false);
  }
  path.restart_as(State::Good);
  path.trial.phase = Trial::Phase::None;
}

// Once an avoided path has drained it sends one message, which other paths carry as well. A lone path was avoided
// only for standing still, and passes if it moves at all: a slow NIC is the monitor's to find.
void RailFailover::try_to_restore(Path& path, double usual_rate, uint64_t min_allowed_ns, uint64_t now) {
  using Phase = Trial::Phase;
  const bool stale = now >= path.needed_at_ns + kStaleNs;
  bool delivered = true;
  for (const RailSendPort* port : path.ports) {
    if (port->lost()) {
      path.trial.phase = Phase::None;
      return;
    }
    delivered &= !port->in_flight();
    if (port->unsettled() && !stale) path.needed_at_ns = now;
  }
  const bool drained = delivered && (path.spare == nullptr || path.spare->in_flight_bytes() == 0);
  if (stale && drained) return restore(path);
  Trial& trial = path.trial;
  if (trial.phase == Phase::Armed && trial.port->meter().handed() == trial.from) {
    // The port of a plan that is no longer used sends nothing.
    if (trial.port->pending() || now < trial.at_ns + kArmedNs) return;
    trial.port->pause(true);
    trial.phase = Phase::None;
  } else if (trial.phase == Phase::Armed) {
    trial.phase = Phase::Running;
    trial.at_ns = now;
    trial.delivered_at_ns = 0;
  }
  // While all paths are avoided, the spare connection carries the others' messages, whose time is not the trial's.
  if (delivered && trial.delivered_at_ns == 0) trial.delivered_at_ns = now;
  if (!drained) return;
  if (trial.phase == Phase::Running) {
    const auto bytes = static_cast<double>(trial.port->meter().handed() - trial.from);
    const double allowed_ns = usual_rate > 0 ? bytes * 1e9 / (kTrialFraction * usual_rate) : 1e18;
    const uint64_t took_ns = trial.delivered_at_ns - trial.at_ns;
    if (took_ns <= min_allowed_ns || static_cast<double>(took_ns) <= allowed_ns + kTrialSlackNs) {
      trial.passed_at_ns = now;
      log_change(path, "has passed a trial, and is used again");
      return restore(path);
    }
    trial.phase = Phase::None;
    trial.at_ns = now + trial.backoff_ns;
    trial.backoff_ns = std::min(2 * trial.backoff_ns, kMaxTrialBackoffNs);
  } else if (now >= trial.at_ns && !path.ports.empty()) {
    trial.phase = Phase::Armed;
    trial.at_ns = now;
    trial.port = path.ports[path.next_port++ % path.ports.size()];
    trial.from = trial.port->meter().handed();
    trial.port->pause(true, 1);
  }
}

// Whether resend() or drive_spares() may have work.
bool RailFailover::busy(const Peer& peer) const {
  for (const Path& path : peer.paths) {
    if (path.spare != nullptr && path.spare->busy()) return true;
    for (const RailSendPort* port : path.ports) {
      if (!port->unsettled()) continue;
      if (context_.paced()) return true;  // receipts come in
      if (path.state != State::Good || port->lost()) return true;
      if (port->next_to_resend(Resend::Skipped).has_value()) return true;
    }
  }
  return false;
}

// Gives one message to each spare connection that is free; false if there was none to give.
bool RailFailover::resend(Peer& peer, uint64_t now) {
  bool resent = false;
  for (Path& path : peer.paths) {
    const State state = path.state;
    const Resend which = state == State::Bad ? Resend::All : state == State::Slow ? Resend::Waiting : Resend::Skipped;
    const size_t count = path.ports.size();
    for (size_t i = 0; i < count; ++i) {
      RailSendPort& port = *path.ports[(path.next_port + i) % count];
      while (port.unsettled() && resend_one(peer, path, port, which, now)) resent = true;
      while (port.unsettled() && take_back_one(peer, path, port, now)) resent = true;
      // The receiver may have made room, and its receipt may have been lost with the rail that carried it.
      if (state != State::Bad || !port.pending() || !port.window().receiver_full()) continue;
      if (now < peer.queried_at_ns + kStandstillNs || port.next_to_resend(which).has_value()) continue;
      SpareSender* const spare = choose_spare(peer, path, false, now);
      if (spare == nullptr) continue;
      peer.queried_at_ns = now;
      spare->query(port);
    }
    if (count > 0) path.next_port = (path.next_port + 1) % count;
  }
  return resent;
}

// Messages that merely wait are offloaded to idle rails only. One that its own connection has skipped needs any rail.
bool RailFailover::resend_one(Peer& peer, const Path& path, RailSendPort& port, Resend which, uint64_t now) {
  const std::optional<uint64_t> sequence = port.next_to_resend(which);
  if (!sequence.has_value()) return false;
  const bool merely_waits = which == Resend::Waiting && port.next_to_resend(Resend::Skipped) != sequence;
  SpareSender* const spare = choose_spare(peer, path, merely_waits, now);
  return spare != nullptr && spare->resend(port, *sequence);
}

// A port's connection cannot go back to a message that it has skipped. If the rail that was to carry it has failed
// since, the path's own spare connection may be the only way left.
bool RailFailover::take_back_one(const Peer& peer, const Path& path, RailSendPort& port, uint64_t now) {
  if (has_healthy_other(peer, path) || !path.can_resend() || !path.spare->ready()) return false;
  if (path.state == State::Bad && is_silent(path, now)) return false;
  const std::optional<uint64_t> sequence = port.next_to_resend(Resend::Skipped);
  return sequence.has_value() && path.spare->resend(port, *sequence);
}

bool RailFailover::has_healthy_other(const Peer& peer, const Path& path) {
  return std::ranges::any_of(peer.paths, [&path](const Path& other) {
    return &other != &path && other.can_resend() && other.state != State::Bad;
  });
}

// Silence counts only with bytes in flight. Else paths that wait for each other's spares would never be heard again.
bool RailFailover::is_silent(const Path& path, uint64_t now) {
  return path.spare->in_flight_bytes() > 0 && path.meter.heard_at_ns() + kStandstillNs < now;
}

// Prefers an idle rail, else goes round robin. An avoided path serves only if all others are avoided too.
SpareSender* RailFailover::choose_spare(Peer& peer, const Path& path, bool only_idle, uint64_t now) {
  const bool any_healthy = has_healthy_other(peer, path);
  const size_t count = peer.paths.size();
  size_t chosen = count;
  for (size_t i = 0; i < count; ++i) {
    const size_t pair = (peer.next_path + i) % count;
    const Path& other = peer.paths[pair];
    if (&other == &path || !other.can_resend() || !other.spare->ready()) continue;
    if (only_idle && now > other.meter.rated_at_ns() + kMaxRateAgeNs) continue;
    if (other.state == State::Bad && (any_healthy || is_silent(other, now))) continue;
    if (idle(other.rail)) {
      chosen = pair;
      break;
    }
    if (chosen == count && !only_idle) chosen = pair;
  }
  if (chosen == count) return nullptr;
  peer.next_path = (chosen + 1) % count;
  return peer.paths[chosen].spare.get();
}

bool RailFailover::idle(int rail) const {
  return std::ranges::none_of(peers_, [rail](const auto& each) {
    const std::vector<Path>& paths = each.second.paths;
    const auto path = std::ranges::find(paths, rail, &Path::rail);
    return path != paths.end() && std::ranges::any_of(path->ports, &RailSendPort::pending);
  });
}

void RailFailover::drive_spares(Peer& peer, uint64_t now) {
  for (Path& carrier : peer.paths) {
    if (carrier.spare == nullptr) continue;
    const auto on_receipt = [&](const Receipt& receipt) {
      if (receipt.rail >= peer.paths.size()) return;
      carrier.meter.hear(now);
      for (RailSendPort* port : peer.paths[receipt.rail].ports) {
        if (port->route().channel == static_cast<int>(receipt.channel)) port->on_receipt(receipt);
      }
    };
    // By reference, because a std::function would allocate for these captures in every pass.
    carrier.spare->progress(now, heard_elsewhere(peer, carrier, now), std::cref(on_receipt));
  }
}

void RailFailover::shut_down() {
  for (const auto& [rank, peer] : peers_) {
    for (const Path& path : peer.paths) {
      if (path.spare != nullptr) path.spare->shut_down();
    }
  }
}

bool RailFailover::unsettled() const {
  return std::ranges::any_of(peers_, [this](const auto& each) { return busy(each.second); });
}

void RailFailover::add_waits(WaitSet& waits) const {
  for (const auto& [rank, peer] : peers_) {
    for (const Path& path : peer.paths) {
      if (peer.active && path.spare != nullptr) path.spare->add_waits(waits);
    }
  }
}

}  // namespace theseus
