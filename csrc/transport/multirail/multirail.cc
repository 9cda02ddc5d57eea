#include "transport/multirail/multirail.h"

#include <algorithm>
#include <limits>
#include <set>
#include <sstream>
#include <utility>

#include "base/env.h"
#include "bootstrap/process_server.h"

namespace theseus {
namespace {

// Connections that no request waits for are read this often, plus a share for each.
constexpr uint64_t kReceiveAheadNs = 20'000;
constexpr uint64_t kReceiveAheadPerPortNs = 8'000;  // several times what reading one takes
// An idle virtual NIC saves up tokens for longer than this, so timers may fire this late at no cost.
constexpr uint64_t kMinTimerSleepNs = 200'000;
// An empty poll costs a system call for each connection that a request waits for.
constexpr int kMaxEmptyPolls = 40;
constexpr int kEmptyReads = 480;
// After each sleep all connections are read, which takes about 4 us for each.
constexpr uint64_t kMinIdleSleepNs = 500'000;
constexpr uint64_t kMaxIdleSleepNs = 15'000'000;
constexpr uint64_t kIdleSleepPerPortNs = 80'000;
// After an outage, a new connection may take this long: an attempt that was lost, and the backoff.
constexpr uint64_t kReconnectGraceNs = 1'600'000'000;
constexpr uint64_t kCheckIdleNs = 900'000'000;  // at each of the watch thread's turns
constexpr long kFlushSleepNs = 1'000'000;
constexpr int kFlushSpins = 100;

// Of a caller's channel. Above them, Route::channel has the caller's rail if that shares a pair with another.
constexpr int kChannelBits = 16;
constexpr int kMaxRails = 256;  // MessageHeader::rail

uint64_t port_key(const Route& route) {
  return static_cast<uint64_t>(route.peer) << 32 | static_cast<uint64_t>(route.pair) << 24 |
         static_cast<uint64_t>(route.channel);
}

std::vector<RemotePeer> with_pairs(std::vector<RemotePeer> peers, int rails, int own_rails) {
  for (RemotePeer& peer : peers) {
    PeerRails& paired = peer.paired;
    if (paired.pairs.empty()) {
      paired.primary = std::min(static_cast<int>(peer.rails.size()), rails);
      for (int rail = 0; rail < paired.primary; ++rail) paired.pairs.push_back({rail, rail});
    }
    paired.primary = std::min(paired.primary, own_rails);
  }
  return peers;
}

}  // namespace

Result<MultiRailOptions> MultiRailOptions::of_this_process(size_t slot_bytes, int slots) {
  const Result<Pacing*> pacing = Pacing::for_this_host();
  if (!pacing.ok()) return pacing.status();
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  return MultiRailOptions{.slot_bytes = slot_bytes,
                          .slots = slots,
                          .failover = settings::failover(),
                          .pacing = *pacing,
                          .background = &(*server)->loop()};
}

MultiRail::MultiRail(std::unique_ptr<NetBackend> backend, int rank, std::vector<RemotePeer> peers,
                     MultiRailOptions options)
    : context_{std::move(backend), std::move(options.clock), options.slot_bytes, options.slots, options.pacing},
      rank_(rank),
      peers_(with_pairs(std::move(peers), context_.backend->rails(), options.own_rails)),
      own_rails_(options.own_rails),
      counted_rails_(options.counted_rails),
      failover_enabled_(options.failover),
      background_loop_(options.background),
      egress_(options.egress),
      rank_anew_(std::move(options.rank_anew)),
      parallel_(rails_, options.threads),
      failover_(context_, [this](int peer, int pair) { return route_to(peer, pair, 0); }),
      failover_receiver_(
          context_, [this](int peer, int pair, int channel) { return open_recv_port(route_to(peer, pair, channel)); }),
      departures_(context_, std::move(options.departures)),
      background_([this] { return progress_in_background(); }, [this] { read_in_background(); }, departures_.get()) {
  rails_.resize(static_cast<size_t>(context_.backend->rails()));
  context_.patience = options.patience;
  context_.like_plain_tcp = options.like_plain_tcp;
  context_.reconnects = failover_enabled_ && departures_.get() != nullptr && context_.backend->can_reconnect();
  context_.awaits_delivery = !context_.backend->outlives_process() && !context_.paced();
  context_.threaded =
      options.threads > 0 && rails_.size() > 1 && context_.backend->has_independent_connections() && !context_.paced();
}

// Only the plans' own backup rails use the pairs that stand by, and never one that repeats a NIC: its ports could not
// be told from the other pair's.
int MultiRail::pair_of(int peer, int rail) const {
  const PeerRails& rails = rails_to(peer);
  if (rail < own_rails_) return rail % std::max(rails.primary, 1);
  int distinct = 0;
  while (std::cmp_less(distinct, rails.pairs.size()) &&
         spare_channel(rails.pairs, static_cast<size_t>(distinct), &RailPair::own) == kSpareChannel)
    ++distinct;
  return rail % std::max(distinct, 1);
}

int MultiRail::backend_rail(int peer, int rail) const {
  const std::vector<RailPair>& pairs = rails_to(peer).pairs;
  return pairs.empty() ? 0 : pairs[static_cast<size_t>(pair_of(peer, rail))].own;
}

Result<Route> MultiRail::route_of_port(int peer, int rail, int channel) const {
  if (peer < 0 || peer >= static_cast<int>(peers_.size()) || peer == rank_ || rail < 0 || rail >= kMaxRails ||
      channel < 0 || channel >= 1 << kChannelBits) {
    return Status::internal("there is no connection to rank " + std::to_string(peer) + ", rail " +
                            std::to_string(rail) + ", channel " + std::to_string(channel));
  }
  if (rails_to(peer).pairs.empty()) {
    return Status::system("no network interface leads to rank " + std::to_string(peer) + " (" +
                          peers_[static_cast<size_t>(peer)].host + "): see NCCL_SOCKET_IFNAME and THESEUS_NICS");
  }
  const int pair = pair_of(peer, rail);
  return route_to(peer, pair, pair == rail ? channel : rail << kChannelBits | channel);
}

Result<Route> MultiRail::route_to(int peer, int pair, int channel) const {
  const RemotePeer& other = peers_[static_cast<size_t>(peer)];
  const RailPair ends = other.paired.pairs[static_cast<size_t>(pair)];
  const auto far_end = static_cast<size_t>(ends.peer);
  Route route{
      peer, other.host, ends.own < counted_rails_ ? other.identity : "", ends.own, channel, other.rails[far_end], {}};
  route.peer_rail = ends.peer;
  route.pair = pair;
  route.like_plain_tcp = context_.like_plain_tcp;
  if (far_end < other.nics.size()) route.peer_nic = other.nics[far_end];
  Result<std::string> path = context_.backend->describe_path(route);
  if (!path.ok()) return path.status();
  route.path = std::move(*path);
  return route;
}

Result<SendPort*> MultiRail::send_port(int peer, int rail, int channel, size_t longest_message) {
  background_.reclaim();
  Result<Route> route = route_of_port(peer, rail, channel);
  if (!route.ok()) return route.status();
  std::unique_ptr<RailSendPort>& port = send_ports_[port_key(*route)];
  if (port == nullptr) {
    Rail& own = rails_[static_cast<size_t>(route->rail)];
    port = std::make_unique<RailSendPort>(context_, std::move(*route), background_, own.turn, fails_over_to(peer),
                                          max_send_buffer(longest_message));
    own.senders.ports.push_back(port.get());
    if (fails_over_to(peer)) {
      failover_.add(port.get(), rails_to(peer));
      failover_receiver_.add_peer(peer, rails_to(peer));
    }
  }
  return port.get();
}

Result<RailRecvPort*> MultiRail::open_recv_port(Result<Route> route) {
  if (!route.ok()) return route.status();
  const int peer = route->peer;
  std::unique_ptr<RailRecvPort>& port = recv_ports_[port_key(*route)];
  if (port == nullptr) {
    port = std::make_unique<RailRecvPort>(context_, std::move(*route), background_, fails_over_to(peer));
    rails_[static_cast<size_t>(port->route().rail)].receivers.ports.push_back(port.get());
    ++recv_port_count_;
    if (fails_over_to(peer)) {
      failover_receiver_.add_peer(peer, rails_to(peer));
      failover_receiver_.add(port.get());
    }
  }
  return port.get();
}

Result<RecvPort*> MultiRail::recv_port(int peer, int rail, int channel) {
  background_.reclaim();
  const Result<RailRecvPort*> port = open_recv_port(route_of_port(peer, rail, channel));
  if (!port.ok()) return port.status();
  failover_receiver_.claim(*port);
  return *port;
}

Result<const MemoryRegion*> MultiRail::register_memory(const MemoryRange& range) {
  background_.reclaim();
  return context_.memory.add(range);
}

Payload MultiRail::payload_at(const void* data, size_t bytes) {
  background_.reclaim();
  return context_.memory.payload(data, bytes);
}

void MultiRail::deregister_memory(const void* start) {
  background_.reclaim();
  context_.memory.remove(start);
}

bool MultiRail::delivering_registered() {
  background_.reclaim();
  return std::ranges::any_of(send_ports_, [this](const auto& each) {
    return each.second->window().has_registered() && !departures_.has_left(each.second->peer());
  });
}

void MultiRail::set_urgency(const Urgency& urgency) {
  if (urgency == urgency_ && !takes_turns_) return;
  const bool was_lent = background_.is_lent();
  background_.reclaim();
  mark_undelivered_if_raised(urgency);
  urgency_ = urgency;
  takes_turns_ = true;
  if (egress_ == nullptr) egress_ = &Egress::for_this_host();
  int number = 0;
  for (Rail& rail : rails_) rail.turn.take_part(&egress_->rail(number++), urgency);
  if (was_lent) background_.lend(*background_loop_);  // no request may follow that would lend again
}

void MultiRail::follow_level() {
  if (!takes_turns_ || !rank_anew_) return;
  if (const Urgency present = rank_anew_(urgency_.key); present.job_level != urgency_.job_level) set_urgency(present);
}

// The end of a request may starve in a switch's low queue. Its retransmissions must overtake it there.
void MultiRail::mark_undelivered_if_raised(const Urgency& urgency) {
  if (urgency.job_level <= urgency_.job_level) return;
  for (const auto& [key, port] : send_ports_) port->mark_undelivered(urgency.mark);
}

// `peer`: at the other end of the connection that `status` is about; -1: none.
void MultiRail::record(const Status& status, int peer) {
  if (status.ok() || !status_.ok()) return;
  if (status.code() != Code::RemoteError || peer < 0 || !departures_.explains_failure(peer)) status_ = status;
}

// A broken connection is a failure only if neither its successor nor another rail can lead to its peer.
void MultiRail::record_state(RailSendPort& port) {
  if (port.lost() &&
      (context_.reconnects ? departures_.has_left(port.peer()) : !failover_.has_other_rail(port.route()))) {
    port.give_up();
    if (departures_.has_left(port.peer())) return;
  }
  record(port.status(), port.peer());
}

// A rank that has left has closed its connections, and the hub may no longer be there to say so.
void MultiRail::check_idle_connections(uint64_t now) {
  check_idle_at_ns_ = now + kCheckIdleNs;
  std::set<int> peers;
  for (const auto& [key, port] : send_ports_) {
    if (departures_.has_left(port->peer())) continue;
    port->check_idle(now);
    if (port->lost()) departures_.get()->probe(port->peer());
    if (peers.insert(port->peer()).second) failover_.check_idle_spares(port->peer(), now);
  }
}

void MultiRail::check_connections(uint64_t now) {
  if (context_.reconnects && now >= check_idle_at_ns_) check_idle_connections(now);
  for (Rail& rail : rails_) {
    for (RailSendPort* port : rail.senders.ports) {
      port->sample_if_due(now);
      port->check_connection(now, !context_.reconnects && failover_.heard_elsewhere(port->route(), now));
      if (context_.reconnects && port->waiting_ns(now) > kReconnectGraceNs) port->fail(check_reachable(*port, now));
      record_state(*port);
    }
  }
}

double MultiRail::seconds_to_outlast(double outage_seconds) {
  return outage_seconds + RailSender::silence_limit() + kReconnectGraceNs / 1e9;
}

// An error once no connection to the port's peer has delivered anything for the time limit. Patience is for outages,
// not for an address that has never worked.
Status MultiRail::check_reachable(const RailSendPort& port, uint64_t now) const {
  const bool patient = context_.patience > settings::heartbeat_timeout() &&
                       (port.window().acknowledged() > 0 || context_.like_plain_tcp);
  const double seconds = patient ? context_.patience : settings::heartbeat_timeout();
  const auto limit_ns = static_cast<uint64_t>(seconds_to_outlast(seconds) * 1e9);
  if (std::min(port.waiting_ns(now), port.sender().unheard_ns(now)) <= limit_ns) return {};
  std::string tried = port.sender().last_failure();
  for (const RailSender* spare : failover_.spares_to(port.peer())) {
    if (spare->unheard_ns(now) <= limit_ns) return {};
    if (spare->route().pair != port.route().pair) tried += "; " + spare->last_failure();
  }
  const char* const of_patience =
      context_.like_plain_tcp ? "THESEUS_HEARTBEAT_TIMEOUT sets another limit" : "the group's timeout";
  std::ostringstream text;
  // Other ranks get this text too, the peer among them.
  text << "rank " << rank_ << " has had no path to rank " << port.peer() << " (" << port.route().host << ") for "
       << seconds << " s (" << (patient ? of_patience : "THESEUS_HEARTBEAT_TIMEOUT") << "): " << tried;
  return Status::remote(text.str());
}

void MultiRail::move_in_parallel() {
  if (!parallel_.progress()) return;
  for (Rail& rail : rails_) {
    for (RailSendPort* port : rail.senders.ports) record_state(*port);
    for (const RailRecvPort* port : rail.receivers.ports) record(port->status(), port->peer());
  }
}

void MultiRail::send_all(bool also_deferred) {
  for (Rail& rail : rails_) {
    rail.senders.serve_in_turn([&](RailSendPort& port) {
      if (!port.busy() || (!also_deferred && port.deferred())) return false;
      const bool sent = port.advance();
      record_state(port);
      return sent;
    });
  }
  announce_waiting();
}

// Tells the host's other communicators on which rails this one has something to send.
void MultiRail::announce_waiting() {
  if (!takes_turns_) return;
  const uint64_t now = context_.now();
  for (Rail& rail : rails_) {
    const auto waits = [now](const RailSendPort* port) { return port->waits_for_rail(now); };
    std::ranges::any_of(rail.senders.ports, waits) ? rail.turn.wait(now) : rail.turn.leave();
  }
}

void MultiRail::receive_ahead(uint64_t now) {
  const bool all = receive_ahead_at_ns_ == 0 || context_.paced();  // a sleep ends only for what is not read yet
  for (Rail& rail : rails_) {
    rail.receivers.serve_in_turn([&](RailRecvPort& port) {
      if (port.in_use(now) && !all) return false;
      const uint64_t before = port.bytes_read();
      record(port.progress(), port.peer());
      received_ahead_ |= port.bytes_read() != before;
      return port.bytes_read() != before;
    });
  }
  check_connections(now);
  record(context_.backend->status(), -1);
  receive_ahead_at_ns_ = now + kReceiveAheadNs + kReceiveAheadPerPortNs * recv_ports_.size();
}

Status MultiRail::progress() {
  background_.reclaim();
  if (context_.threaded) move_in_parallel();
  send_all(false);
  if (!status_.ok()) return status_;
  const uint64_t now = context_.now();
  failover_.progress(now);
  record(failover_receiver_.progress(now), -1);
  if (now >= receive_ahead_at_ns_) receive_ahead(now);
  return status_;
}

void MultiRail::acknowledge() {
  for (const auto& [key, port] : recv_ports_) port->acknowledge();
}

// A peer that has lost acknowledgements resends what this rank has already. Unless that is discarded, the peer's later
// messages and its registered buffers wait for this rank's next call. A port keeps its failure for that call.
void MultiRail::read_in_background() {
  // This thread cannot wait for itself to read the hello of an earlier connection (NetBackend::flush_arrivals).
  const uint64_t arrivals = context_.backend->arrivals();
  if (std::exchange(arrivals_seen_, arrivals) != arrivals || !status_.ok()) return;
  record(failover_receiver_.progress(context_.now()), -1);
  failover_receiver_.flush_receipts();
  if (!context_.reconnects) return;
  for (const auto& [key, port] : recv_ports_) port->read_unattended();
}

// Receives nothing. Two ranks that leave together wait here for each other's acknowledgements.
BackgroundProgress::Work MultiRail::progress_in_background() {
  using Work = BackgroundProgress::Work;
  const bool was_ok = status_.ok();
  send_all(true);
  acknowledge();
  if (takes_turns_ && rank_anew_) mark_undelivered_if_raised(rank_anew_(urgency_.key));
  const uint64_t now = context_.now();
  check_connections(now);
  failover_.progress(now);
  if (was_ok && !status_.ok() && departures_.get() != nullptr) departures_.get()->report_failure(status_);
  if (std::ranges::any_of(send_ports_, [this](const auto& each) { return delivering(*each.second); }))
    return Work::Delivering;
  return unsettled() ? Work::Some : Work::None;
}

// Behind virtual NICs, delivery takes a call of the receiver, which may never come. What waits to be resent is with no
// backend, and would end with this rank.
bool MultiRail::delivering(const RailSendPort& port) const {
  const SendWindow& window = port.window();
  const bool resending = port.status().ok() && window.handed_over() < window.ever_handed_over();
  if (!resending && (!context_.reconnects || context_.paced() || window.acknowledged() == port.posted())) return false;
  if (context_.reconnects && port.lost()) departures_.get()->probe(port.peer());
  if (departures_.has_left(port.peer())) return false;
  // A receiver without room may be late, or may have these messages already and never read again.
  if (resending && static_cast<double>(port.waiting_ns(context_.now())) < settings::heartbeat_timeout() * 1e9)
    return true;
  if (port.sender().stalled()) return false;
  return std::ranges::none_of(failover_.spares_to(port.peer()), &RailSender::stalled);
}

bool MultiRail::unsettled() const {
  for (const Rail& rail : rails_) {
    if (std::ranges::any_of(rail.senders.ports, &RailSendPort::unsettled)) return true;
  }
  return failover_.unsettled();
}

int MultiRail::empty_polls() const {
  return std::clamp(kEmptyReads / static_cast<int>(std::max<size_t>(recv_port_count_, 1)), 1, kMaxEmptyPolls);
}

long MultiRail::idle_sleep_ns(uint64_t waited_ns) const {
  const uint64_t wanted = std::min(waited_ns / 2, kIdleSleepPerPortNs * recv_port_count_);
  return static_cast<long>(std::clamp(wanted, kMinIdleSleepNs, kMaxIdleSleepNs));
}

void MultiRail::wait(long nanoseconds) {
  background_.reclaim();
  // What progress() has read since the caller last looked would wake no poll.
  const bool received = std::exchange(received_ahead_, false);
  if (parallel_.take_received() || received) return;
  acknowledge();
  waits_.clear();
  bool awaits_connection = false;
  for (const Rail& rail : rails_) {
    for (const RailSendPort* port : rail.senders.ports) port->add_waits(waits_);
    for (const RailRecvPort* port : rail.receivers.ports) {
      port->add_waits(waits_);
      awaits_connection |= !port->connected() || context_.reconnects;
    }
  }
  if (awaits_connection) context_.backend->wait_for_arrival(waits_);
  failover_.add_waits(waits_);
  failover_receiver_.add_waits(waits_);
  if (failover_enabled_ && rails_.size() > 1 && unsettled()) waits_.until(failover_.due_ns());

  const uint64_t now = context_.now();
  uint64_t sleep_ns = nanoseconds < 0 ? WaitSet::kNever : static_cast<uint64_t>(nanoseconds);
  if (waits_.due_ns() != WaitSet::kNever) {
    sleep_ns = std::min(sleep_ns, std::max(waits_.due_ns(), now + kMinTimerSleepNs) - now);
  }
  receive_ahead_at_ns_ = 0;
  if (!waits_.poll(sleep_ns)) return;
  context_.backend->reset_arrival_event();
  failover_receiver_.expect_data();
}

Status MultiRail::flush(const Deadline& deadline) {
  for (int spins = 0; pending(); ++spins) {
    THESEUS_TRY(progress());
    if (spins < kFlushSpins) continue;
    if (deadline.expired()) return deadline.status("handing over messages to the network");
    wait(kFlushSleepNs);
  }
  return lend();
}

Status MultiRail::lend() {
  background_.reclaim();
  announce_waiting();
  failover_receiver_.flush_receipts();
  Status status = status_;  // the background thread may write it from here on
  // That thread must not call a GPU's driver, as a copy of a registered payload may.
  if (context_.backend->registers_memory()) {
    if (std::ranges::any_of(send_ports_, [](const auto& each) { return each.second->window().has_registered(); }))
      return status;
    context_.memory.release_ended();
  }
  if (background_loop_ != nullptr && (failover_enabled_ || unsettled())) background_.lend(*background_loop_);
  return status;
}

// What was handed over once is not resent to a rank that has left.
bool MultiRail::pending(const RailSendPort& port) const {
  return port.pending() && (port.window().never_handed_over() || !departures_.has_left(port.peer()));
}

bool MultiRail::pending() {
  background_.reclaim();
  for (const Rail& rail : rails_) {
    for (const RailSendPort* port : rail.senders.ports) {
      if (pending(*port)) return true;
    }
  }
  return false;
}

bool MultiRail::holds_up_call(RailSendPort& port) const {
  if (context_.awaits_delivery && port.awaits_delivery() && !departures_.has_left(port.peer())) return true;
  return pending(port) && (port.window().never_handed_over() || port.window().has_borrowed());
}

bool MultiRail::holds_up_call() {
  return (pending() || context_.awaits_delivery) &&
         std::ranges::any_of(send_ports_, [this](const auto& each) { return holds_up_call(*each.second); });
}

void MultiRail::list_pending(std::vector<int>& ranks) {
  background_.reclaim();
  for (const auto& [key, port] : send_ports_) {
    if (holds_up_call(*port)) ranks.push_back(port->peer());
  }
}

bool MultiRail::exhausted(RecvPort& port) {
  background_.reclaim();
  return departures_.exhausted(static_cast<RailRecvPort&>(port), failover_receiver_);
}

void MultiRail::shut_down() {
  background_.reclaim();
  for (const auto& [key, port] : send_ports_) port->shut_down();
  for (const auto& [key, port] : recv_ports_) port->shut_down();
  failover_.shut_down();
  context_.backend->linger();
}

}  // namespace theseus
