#include "ranks/peer_monitor.h"

#include <algorithm>
#include <deque>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <utility>

#include "base/env.h"
#include "base/os/per_process.h"
#include "base/wire.h"
#include "bootstrap/frame_session.h"
#include "bootstrap/frames.h"
#include "bootstrap/process_server.h"

namespace theseus {
namespace {

// The monitored rank sends all frames.
enum MonitorFrame : uint32_t {
  kMonitorAlive = 1,  // {next request}
  kMonitorExiting,    // {departure} that holds once the session ends
  kMonitorLeft,       // {departure}
};
constexpr size_t kMaxMonitorFrame = 4096;
constexpr size_t kMaxMonitorQueue = 1 << 20;
constexpr double kMonitorPeriodSeconds = 0.1;
constexpr size_t kMaxFormerRanks = 1024;

// The last ranks of this process that left their communicators, for peers that ask afterwards. Only the watch thread
// uses the list. It is never destroyed, since that thread outlives static destructors.
struct FormerRank {
  CommId communicator;
  int rank;
  Departure departure;
};
std::deque<FormerRank>& former_ranks() {
  return per_process([] { return new std::deque<FormerRank>; });
}

void answer_for_former_rank(const Hello& hello, const Socket& socket) {
  for (const FormerRank& former : former_ranks()) {
    if (former.communicator != hello.communicator || former.rank != hello.destination) continue;
    (void)send_frame(socket, kMonitorLeft, former.departure.encode(), Deadline::after(0));
    return;
  }
  FrameSession::refuse(socket);
}

}  // namespace

std::vector<Address> listeners_of(const Peer& own, const Peer& peer) {
  std::vector<Address> addresses = server_of(own, peer);
  if (shares_loopback(own, peer)) return addresses;
  for (size_t number = 0; number < peer.rails.size(); ++number) {
    const Address& rail = peer.rails[number];
    // An address that leads to another machine, or to this one, would refuse the connection as a dead rank does.
    const auto is_own = [&rail](const Address& each) { return each.same_ip(rail); };
    if (peer.attachments[number].origin == Attachment::Origin::Doubtful) continue;
    if (own.network != peer.network && std::ranges::any_of(own.rails, is_own)) continue;
    if (!rail.is_loopback() && std::ranges::find(addresses, rail) == addresses.end()) addresses.push_back(rail);
  }
  if (own.server.empty()) return addresses;
  for (Address& address : addresses) address = address.on_link_of(own.server.front());
  return addresses;
}

// Everything but probe() runs on the watch thread. The references are valid until `left`.
struct PeerMonitor::State : std::enable_shared_from_this<PeerMonitor::State> {
  struct Monitored {
    std::shared_ptr<FrameSession> session;  // null: it has ended
    std::optional<Departure> ending;        // what the end of the session means
    bool answered = false;
  };

  State(const CommId& communicator, int rank, const std::vector<Peer>& peers, const ControlPlane& control_plane,
        const std::atomic<uint64_t>& next_request, ProcessServer& server)
      : communicator(communicator),
        rank(rank),
        peers(peers),
        control_plane(control_plane),
        next_request(next_request),
        server(server),
        probed(peers.size()) {}

  void probe(int peer);
  FrameSession::Options options_for(int peer) const;
  void dial(int peer);
  void on_frame(int peer, const Frame& frame);
  void ended(int peer, const Departure& presumed);
  void accept(const Hello& hello, Socket socket);
  void send_to_watchers(uint32_t type, const std::string& payload);
  void start_timer();
  void tick();
  void leave(const Departure& departure);
  std::string name_of(int peer) const;
  std::string position() const { return WireWriter().number(next_request.load()).take(); }

  const CommId communicator;
  const int rank;
  const std::vector<Peer>& peers;
  const ControlPlane& control_plane;
  const std::atomic<uint64_t>& next_request;
  ProcessServer& server;
  std::vector<std::atomic<bool>> probed;  // by rank
  std::map<int, Monitored> monitored;
  std::map<int, std::shared_ptr<FrameSession>> watchers;
  EventLoop::TimerId timer = 0;
  bool left = false;
};

std::string PeerMonitor::State::name_of(int peer) const {
  const Peer& other = peers[static_cast<size_t>(peer)];
  return "rank " + std::to_string(peer) + " (host " + other.host_name + ", pid " + std::to_string(other.pid) + ")";
}

void PeerMonitor::State::probe(int peer) {
  if (peer == rank || probed[static_cast<size_t>(peer)].exchange(true)) return;
  server.loop().post([self = shared_from_this(), peer] { self->dial(peer); });
}

FrameSession::Options PeerMonitor::State::options_for(int peer) const {
  FrameSession::Options options;
  options.addresses = listeners_of(peers[static_cast<size_t>(rank)], peers[static_cast<size_t>(peer)]);
  options.max_frame_bytes = kMaxMonitorFrame;
  options.max_kept_bytes = kMaxMonitorQueue;
  options.timeout = settings::heartbeat_timeout();
  options.on_frame = [](const Frame&) {};
  options.on_end = [](FrameSession::End, const std::string&) {};
  return options;
}

void PeerMonitor::State::dial(int peer) {
  if (left) return;
  Hello hello;
  hello.communicator = communicator;
  hello.purpose = Purpose::Monitor;
  hello.source = rank;
  hello.destination = peer;
  FrameSession::Options options = options_for(peer);
  options.on_frame = [weak = weak_from_this(), peer](const Frame& frame) {
    if (const auto self = weak.lock()) self->on_frame(peer, frame);
  };
  options.on_end = [weak = weak_from_this(), peer](FrameSession::End, const std::string& why) {
    const auto self = weak.lock();
    if (self == nullptr) return;
    // A rank that never answered may have exited in good order, before anybody asked.
    self->ended(peer, self->monitored[peer].answered
                          ? Departure::abrupt(self->name_of(peer))
                          : Departure{Departure::Kind::Abnormal, self->name_of(peer) + " has ended: " + why});
  };
  monitored[peer].session = FrameSession::dial(server, hello, {}, std::move(options));
  start_timer();
}

void PeerMonitor::State::on_frame(int peer, const Frame& frame) {
  monitored[peer].answered = true;
  WireReader in(frame.payload);
  if (frame.type == kMonitorAlive) {
    const auto position = in.number<uint64_t>();
    if (in.at_end()) return control_plane.departures()->note_position(position);
  } else if (frame.type == kMonitorExiting || frame.type == kMonitorLeft) {
    const Departure departure = Departure::read(in);
    if (in.at_end()) {
      monitored[peer].ending = departure;
      if (frame.type == kMonitorLeft) control_plane.departures()->add(peer, departure);
      return;
    }
  }
  ended(peer, {Departure::Kind::Abnormal, name_of(peer) + " sent a malformed message to its monitor"});
}

// While the hub exists, it decides: it knows better how a rank ended, and a rank that is unreachable from here may be
// alive.
void PeerMonitor::State::ended(int peer, const Departure& presumed) {
  Monitored& other = monitored[peer];
  if (other.session != nullptr) std::exchange(other.session, nullptr)->close();
  if (!other.ending.has_value()) other.ending = presumed;
  if (control_plane.hub_lost()) control_plane.departures()->add(peer, *other.ending);
}

void PeerMonitor::State::accept(const Hello& hello, Socket socket) {
  if (left || hello.source < 0 || hello.source >= static_cast<int>(peers.size())) return;
  std::shared_ptr<FrameSession>& session = watchers[hello.source];
  if (session != nullptr) return session->offer(hello, std::move(socket));
  session = FrameSession::accept(server, hello, std::move(socket), options_for(hello.source));
  session->send(kMonitorAlive, position());
  start_timer();
}

void PeerMonitor::State::send_to_watchers(uint32_t type, const std::string& payload) {
  for (const auto& [peer, session] : watchers) session->send(type, payload);
}

void PeerMonitor::State::start_timer() {
  if (timer != 0) return;
  const double period = std::min(kMonitorPeriodSeconds, heartbeat_period(settings::heartbeat_timeout()));
  timer = server.loop().add_timer(period, [self = shared_from_this()] { self->tick(); });
}

void PeerMonitor::State::tick() {
  for (const auto& [peer, session] : watchers) session->heartbeat(kMonitorAlive, position());
  const bool patient = peers[static_cast<size_t>(rank)].patience > 0 || control_plane.fails_open();
  for (auto& [peer, other] : monitored) {
    if (other.session == nullptr) {
      ended(peer, {});  // the hub may be lost by now
      continue;
    }
    other.session->heartbeat();
    if (patient || !other.session->overdue()) continue;
    ended(peer, {Departure::Kind::Abnormal, name_of(peer) + " " + other.session->silence_text(rank)});
  }
}

void PeerMonitor::State::leave(const Departure& departure) {
  if (std::exchange(left, true)) return;
  if (timer != 0) server.loop().remove_timer(timer);
  send_to_watchers(kMonitorLeft, departure.encode());
  for (const auto& [peer, session] : watchers) session->close();
  for (const auto& [peer, other] : monitored) {
    if (other.session != nullptr) other.session->close();
  }
  if (former_ranks().size() == kMaxFormerRanks) former_ranks().pop_front();
  former_ranks().push_back({communicator, rank, departure});
  server.unregister_handler(communicator, Purpose::Monitor, rank);
}

Result<std::unique_ptr<PeerMonitor>> PeerMonitor::open(const CommId& communicator, int rank,
                                                       const std::vector<Peer>& peers,
                                                       const ControlPlane& control_plane,
                                                       const std::atomic<uint64_t>& next_request) {
  Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  auto state = std::make_shared<State>(communicator, rank, peers, control_plane, next_request, **server);
  // Ranks probe only after all have joined, so a connection without a handler is for a rank that has left.
  std::once_flag& registered = per_process([] { return new std::once_flag; });
  std::call_once(registered, [&] { (*server)->register_fallback(Purpose::Monitor, answer_for_former_rank); });
  (*server)->register_handler(communicator, Purpose::Monitor, rank,
                              [state](const Hello& hello, Socket socket) { state->accept(hello, std::move(socket)); });
  control_plane.departures()->set_prober([raw = state.get()](int peer) { raw->probe(peer); });
  return std::unique_ptr<PeerMonitor>(new PeerMonitor(std::move(state)));
}

PeerMonitor::~PeerMonitor() {
  state_->control_plane.departures()->set_prober(nullptr);
  leave({Departure::Kind::Orderly, own_rank_name(state_->rank) + " has left the communicator"});
}

void PeerMonitor::leave(const Departure& departure) {
  state_->server.loop().run([&] { state_->leave(departure); });
}

void PeerMonitor::announce_exit(const Departure& departure) {
  state_->send_to_watchers(kMonitorExiting, departure.encode());
}

}  // namespace theseus
