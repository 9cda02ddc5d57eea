#include "hot_swap/agreement_links.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <map>
#include <optional>
#include <sstream>
#include <thread>
#include <utility>

#include "base/env.h"
#include "base/log.h"
#include "base/wire.h"
#include "bootstrap/frame_session.h"
#include "bootstrap/process_server.h"
#include "transport/rail_map.h"

namespace theseus {
namespace {

constexpr size_t kLargestMessage = 1 << 20;
constexpr size_t kMaxKept = 16 << 20;
constexpr size_t kMaxPaths = 2;

}  // namespace

// Everything except the atomics belongs to the watch thread.
struct AgreementLinks::State : std::enable_shared_from_this<AgreementLinks::State> {
  struct Path {
    std::shared_ptr<FrameSession> session;
    int generation = 0;  // sessions before this one
  };
  struct Link {
    std::array<Path, kMaxPaths> paths;
    uint64_t next = 0;
    size_t unsent = 0;  // messages that no connection has taken yet
  };

  CommId communicator;
  int rank = 0;
  std::vector<Peer> peers;
  std::optional<RailMap> rail_map;  // of `peers`
  std::map<int, std::vector<RailPair>> rails;
  Receive receive;
  // Not through TrafficClass: LEVELLER would count these connections towards the process's level.
  std::function<Mark()> current_mark = [] { return Mark{}; };
  ProcessServer* server = nullptr;
  std::map<int, Link> outgoing;
  std::map<int, Link> incoming;
  EventLoop::TimerId timer = 0;
  bool closed = false;
  std::atomic<bool> fails_open{false};
  std::atomic<size_t> unsent{0};  // over all peers, including messages still posted to the watch thread

  const std::vector<RailPair>& rails_to(int other);
  FrameSession::Options options_for(int other, size_t path);
  void accept(const Hello& hello, Socket socket);
  void take(int from, const Frame& frame);
  void send(int to, Kind kind, const std::string& bytes);
  void settle(Link& link);
  void dial(int to, size_t path);
  Status check_paths(int to, const Link& link) const;
  void for_each_session(const std::function<void(FrameSession&)>& visit) const;
  void close();
};

// Empty: the ranks do not need the network.
const std::vector<RailPair>& AgreementLinks::State::rails_to(int other) {
  const auto [entry, added] = rails.try_emplace(other);
  const auto own = static_cast<size_t>(rank), peer = static_cast<size_t>(other);
  const std::vector<int>& hosts = rail_map->topology().host_of_rank;
  if (added && hosts[own] != hosts[peer] && !shares_loopback(peers[own], peers[peer]))
    entry->second = rail_map->between(rank, other).pairs;
  return entry->second;
}

FrameSession::Options AgreementLinks::State::options_for(int other, size_t path) {
  const Peer& own = peers[static_cast<size_t>(rank)];
  const Peer& peer = peers[static_cast<size_t>(other)];
  FrameSession::Options options;
  for (size_t index = path; index < rails_to(other).size(); index += kMaxPaths) {
    const RailPair pair = rails_to(other)[index];
    if (std::cmp_equal(pair.own, own.rails.size())) continue;  // the control network
    const Address &from = own.rails[static_cast<size_t>(pair.own)], &to = peer.rails[static_cast<size_t>(pair.peer)];
    options.addresses.push_back(to.on_link_of(from));
    options.sources.push_back(from.family() == to.family() ? from.with_port(0) : Address());
  }
  if (options.addresses.empty()) {
    options.addresses = server_of(own, peer);
    for (Address& address : options.addresses) {
      if (!own.server.empty()) address = address.on_link_of(own.server.front());
    }
  }
  options.max_frame_bytes = kLargestMessage;
  options.max_kept_bytes = kMaxKept;
  options.timeout = settings::heartbeat_timeout();
  options.on_frame = [](const Frame&) {};
  options.on_end = [](FrameSession::End, const std::string&) {};
  if (timer == 0) {
    timer = server->loop().add_timer(heartbeat_period(options.timeout), [self = shared_from_this()] {
      self->for_each_session([dscp = self->current_mark().dscp()](FrameSession& session) {
        session.set_dscp(dscp);
        session.heartbeat();
      });
    });
  }
  return options;
}

void AgreementLinks::State::accept(const Hello& hello, Socket socket) {
  const int from = hello.source;
  const auto index = static_cast<size_t>(hello.rail);
  if (closed || from < 0 || from >= static_cast<int>(peers.size()) || index >= kMaxPaths)
    return FrameSession::refuse(socket);
  Path& path = incoming[from].paths[index];
  if (path.session != nullptr && path.session->is_open()) {
    if (hello.channel == path.generation) return path.session->offer(hello, std::move(socket));
    if (hello.channel < path.generation) return FrameSession::refuse(socket);
    path.session->close();
  }
  FrameSession::Options options = options_for(from, index);
  options.on_frame = [self = weak_from_this(), from](const Frame& frame) {
    if (const auto state = self.lock()) state->take(from, frame);
  };
  path = {FrameSession::accept(*server, hello, std::move(socket), std::move(options)), hello.channel};
  path.session->set_persistent(fails_open);
}

// Every path carries all messages in order, so any number but the next belongs to a copy or to a malformed frame.
void AgreementLinks::State::take(int from, const Frame& frame) {
  if (closed) return;
  Link& peer = incoming[from];
  WireReader in(frame.payload);
  const auto sequence = in.number<uint64_t>();
  const auto kind = static_cast<Kind>(frame.type);
  if (!in.ok() || sequence != peer.next || kind < Kind::Agreement || kind > Kind::Counts) return;
  ++peer.next;
  receive(from, kind, frame.payload.substr(sizeof sequence));
}

void AgreementLinks::State::send(int to, Kind kind, const std::string& bytes) {
  if (closed) {
    --unsent;
    return;
  }
  Link& link = outgoing[to];
  const auto frame = std::make_shared<const Frame>(
      Frame{static_cast<uint32_t>(kind), WireWriter().number(link.next++).raw(bytes).take()});
  for (size_t path = 0; path < std::clamp<size_t>(rails_to(to).size(), 1, kMaxPaths); ++path) {
    if (link.paths[path].session == nullptr) dial(to, path);
    link.paths[path].session->set_dscp(current_mark().dscp());
    std::shared_ptr(link.paths[path].session)->send(frame);  // a copy: its end may reset the path's
  }
  ++link.unsent;
  settle(link);
}

void AgreementLinks::State::settle(Link& link) {
  const auto connected = [](const Path& path) { return path.session != nullptr && path.session->is_connected(); };
  const auto open = [](const Path& path) { return path.session != nullptr && path.session->is_open(); };
  if (std::ranges::any_of(link.paths, connected) || std::ranges::none_of(link.paths, open))
    unsent -= std::exchange(link.unsent, 0);
}

void AgreementLinks::State::dial(int to, size_t path) {
  Path& own = outgoing[to].paths[path];
  const Hello hello{.communicator = communicator,
                    .purpose = Purpose::Agreement,
                    .source = rank,
                    .destination = to,
                    .rail = static_cast<int32_t>(path),
                    .channel = own.generation++};
  FrameSession::Options options = options_for(to, path);
  options.on_connect = [self = weak_from_this(), to] {
    if (const auto state = self.lock()) state->settle(state->outgoing[to]);
  };
  options.on_end = [self = weak_from_this(), to, path](FrameSession::End how, const std::string& why) {
    const auto state = self.lock();
    if (state == nullptr) return;
    THESEUS_INFO(kLogNet, "agreements with rank %d: %s", to, why.c_str());
    // A path that is dead for hours overflows, while the other delivers. It starts again with the next message.
    if (how == FrameSession::End::Broken) state->outgoing[to].paths[path].session = nullptr;
    state->settle(state->outgoing[to]);
  };
  own.session = FrameSession::dial(*server, hello, Socket(), std::move(options));
  own.session->set_persistent(fails_open);
}

// Later than the control plane would, whose verdict on a paused process says more.
Status AgreementLinks::State::check_paths(int to, const Link& link) const {
  const double timeout = settings::heartbeat_timeout();
  std::string tried;
  bool silent = false;
  for (const Path& path : link.paths) {
    if (path.session == nullptr || !path.session->is_open()) continue;
    if (path.session->silent_seconds() <= silence_limit(timeout) + 3 * heartbeat_period(timeout)) return {};
    tried += path.session->attempts_text();
    silent = true;
  }
  if (!silent) return {};
  std::ostringstream text;
  text << "rank " << rank << " has had no path to rank " << to << " (" << peers[static_cast<size_t>(to)].host_name
       << ") for " << timeout << " s (THESEUS_HEARTBEAT_TIMEOUT)" << tried;
  return Status::remote(text.str());
}

void AgreementLinks::State::for_each_session(const std::function<void(FrameSession&)>& visit) const {
  for (const auto* links : {&outgoing, &incoming}) {
    for (const auto& [other, link] : *links) {
      for (const Path& path : link.paths) {
        if (const std::shared_ptr<FrameSession> session = path.session) visit(*session);
      }
    }
  }
}

// Sent messages are still delivered: a peer may need them for its last agreement.
void AgreementLinks::State::close() {
  if (std::exchange(closed, true)) return;
  server->loop().remove_timer(timer);
  for_each_session([](FrameSession& session) { session.close(); });
  FrameSession::refuse_all(*server, communicator, Purpose::Agreement, rank);
}

Result<std::unique_ptr<AgreementLinks>> AgreementLinks::open(const CommId& communicator, int rank,
                                                             std::vector<Peer> peers, Receive receive) {
  Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  auto state = std::make_shared<State>();
  state->communicator = communicator;
  state->rank = rank;
  state->peers = std::move(peers);
  state->rail_map.emplace(state->peers, /*rdma=*/false);
  state->receive = std::move(receive);
  state->server = *server;
  (*server)->register_handler(communicator, Purpose::Agreement, rank,
                              [weak = std::weak_ptr<State>(state)](const Hello& hello, Socket socket) {
                                if (const auto state = weak.lock()) state->accept(hello, std::move(socket));
                              });
  return std::unique_ptr<AgreementLinks>(new AgreementLinks(std::move(state)));
}

AgreementLinks::~AgreementLinks() { close(); }

void AgreementLinks::close() {
  state_->server->loop().run([this] { state_->close(); });
}

void AgreementLinks::fail_open() {
  state_->fails_open = true;
  state_->server->loop().post(
      [state = state_] { state->for_each_session([](FrameSession& session) { session.set_persistent(true); }); });
}

void AgreementLinks::mark_with(std::function<Mark()> current) {
  state_->server->loop().post([state = state_, current = std::move(current)] { state->current_mark = current; });
}

bool AgreementLinks::flushed() const { return state_->unsent == 0; }

void AgreementLinks::flush() {
  constexpr auto kPause = std::chrono::microseconds(50);
  for (const Deadline deadline = Deadline::after(1); !flushed() && !deadline.expired();) {
    std::this_thread::sleep_for(kPause);
  }
}

Status AgreementLinks::check_paths(double seconds) const {
  // A patient group waits for its own timeout.
  const bool patient = state_->fails_open || state_->peers[static_cast<size_t>(state_->rank)].patience > 0;
  if (seconds <= settings::heartbeat_timeout() || patient) return {};
  Status status;
  state_->server->loop().run([&] {
    for (const auto& [to, link] : state_->outgoing) {
      if (status.ok()) status = state_->check_paths(to, link);
    }
  });
  return status;
}

void AgreementLinks::send(int to, Kind kind, std::string bytes) {
  ++state_->unsent;
  state_->server->loop().post([state = state_, to, kind, bytes = std::move(bytes)] { state->send(to, kind, bytes); });
}

}  // namespace theseus
