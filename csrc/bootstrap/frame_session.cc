#include "bootstrap/frame_session.h"

#include <sys/epoll.h>

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <iterator>
#include <map>
#include <mutex>
#include <tuple>
#include <utility>

#include "base/log.h"
#include "base/os/dscp.h"
#include "base/os/per_process.h"
#include "base/result.h"
#include "base/wire.h"

namespace theseus {
namespace {

// All other frames are numbered by their position, from 0 on the first connection.
enum SessionFrame : uint32_t {
  kSessionHeartbeat = 0xffffff00,  // {frames received, HeartbeatFlags, type, payload}
  kSessionAnswer,                  // the accepting end, on every connection that is offered
  kSessionResume,                  // {number of the next frame}; the dialling end chooses a connection with it
  kSessionEnd,                     // nothing follows; in place of an answer: there is no such session
};
enum HeartbeatFlags : uint8_t { kMissesHeartbeats = 1, kAsksForHeartbeat = 2 };
constexpr size_t kSessionHeaderBytes = 16;
// Between heartbeats, so that large exchanges do not pile up at the sender.
constexpr size_t kAcknowledgeBytes = 64 << 10;
// A process that is being killed may close its listener after its connections, so the first retries come soon.
constexpr double kFirstRetrySeconds = 0.01;
constexpr double kOverdueRetrySeconds = 0.5;
// Sessions that may rest are many, so their pause grows with the silence.
constexpr double kRetryPerSilence = 1.0 / 16;
constexpr double kLongestRetrySeconds = 4;
constexpr double kAttemptSeconds = 2;
constexpr double kLeastClosingSeconds = 30;
constexpr size_t kMaxOffers = 32;
// Thousands of ranks must not all dial every address of each other at once.
constexpr double kFirstAddressLeadSeconds = 0.15;
constexpr double kRefuseAllSeconds = 60;  // by then the peers know that a rank has left

// The ends of this process that peers connect to: the accepting ones, and those that may rest. Only the watch thread
// uses the map, which is never destroyed, since that thread outlives static destructors.
using SessionKey = std::tuple<uint64_t, uint64_t, uint64_t, int32_t, int32_t, int32_t, int32_t>;
std::map<SessionKey, std::shared_ptr<FrameSession>>& routed_sessions() {
  return per_process([] { return new std::map<SessionKey, std::shared_ptr<FrameSession>>; });
}

// The sessions that send their own heartbeats, by period. They share a timer, since the loop looks at every timer in
// each of its turns. For the watch thread.
struct SharedHeartbeat {
  EventLoop::TimerId timer = 0;
  std::vector<std::weak_ptr<FrameSession>> sessions;
};
std::map<double, SharedHeartbeat>& shared_heartbeats() {
  return per_process([] { return new std::map<double, SharedHeartbeat>; });
}

// The tag is 0 on a session's first connection, and the session's purpose on all others.
SessionKey session_key(const Hello& hello) {
  const uint64_t purpose = hello.tag != 0 ? hello.tag : static_cast<uint64_t>(hello.purpose);
  return {hello.communicator.high,
          hello.communicator.low,
          purpose,
          hello.source,
          hello.destination,
          hello.rail,
          hello.channel};
}

// As the accepting end says it.
Hello reversed_hello(Hello hello) {
  std::swap(hello.source, hello.destination);
  return hello;
}

size_t cost_of(const Frame& frame) { return frame.payload.size() + kSessionHeaderBytes; }

}  // namespace

double heartbeat_period(double timeout) { return std::clamp(timeout / 4, 0.01, 1.0); }

double silence_limit(double timeout) { return timeout + 2 * heartbeat_period(timeout); }

double SilenceClock::tick() {
  const uint64_t now = now_ns();
  const double gap = static_cast<double>(now - last_ns_) * 1e-9;
  last_ns_ = now;
  return std::min(gap, 2 * period_);
}

FrameSession::FrameSession(ProcessServer& server, const Hello& hello, bool dials, Options options)
    : loop_(server.loop()),
      hello_(hello),
      dials_(dials),
      options_(std::move(options)),
      period_(heartbeat_period(options_.timeout)),
      clock_(period_) {
  std::call_once(per_process([] { return new std::once_flag; }),
                 [&] { server.register_fallback(Purpose::Resume, route); });
  // An address may come twice, with two sources.
  for (size_t index = 0; index < options_.sources.size(); ++index)
    targets_.push_back({options_.addresses.at(index), ""});
  add_addresses(options_.addresses);
}

void FrameSession::set_dscp(uint8_t dscp) {
  dscp_ = dscp;
  apply_dscp();
}

void FrameSession::note_bulk_data() {
  has_bulk_data_ = true;
  apply_dscp();
}

void FrameSession::apply_dscp() {
  const uint8_t dscp = has_bulk_data_ ? dscp_ : std::max(dscp_, control_dscp.load(std::memory_order_relaxed));
  if (connection_ == nullptr) return;
  if (!dscp_of_socket_.has_value()) dscp_of_socket_ = socket_dscp(connection_->fd());
  if (std::exchange(dscp_of_socket_, dscp) != dscp) set_socket_dscp(connection_->fd(), dscp);
}

void FrameSession::add_addresses(const std::vector<Address>& addresses) {
  for (const Address& address : addresses) {
    const auto same = [&](const Target& target) { return target.address == address; };
    if (std::ranges::none_of(targets_, same)) targets_.push_back({address, ""});
  }
}

std::shared_ptr<FrameSession> FrameSession::dial(ProcessServer& server, const Hello& hello, Socket socket,
                                                 Options options) {
  std::shared_ptr<FrameSession> session(new FrameSession(server, hello, true, std::move(options)));
  if (session->may_rest()) routed_sessions()[session_key(reversed_hello(hello))] = session;
  if (socket.valid()) {
    session->proven_ = socket.remote_address();
    session->connection_ = session->watch(std::move(socket));
  } else {
    session->search();
  }
  session->start_heartbeats();
  return session;
}

std::shared_ptr<FrameSession> FrameSession::accept(ProcessServer& server, const Hello& hello, Socket socket,
                                                   Options options) {
  std::shared_ptr<FrameSession> session(new FrameSession(server, hello, false, std::move(options)));
  routed_sessions()[session_key(hello)] = session;
  session->proven_ = socket.remote_address();
  if (hello.tag == 0) {
    session->connection_ = session->watch(std::move(socket));
  } else {
    session->offer(hello, std::move(socket));
  }
  session->start_heartbeats();
  return session;
}

void FrameSession::start_heartbeats() {
  if (!options_.on_heartbeat) return;
  SharedHeartbeat& shared = shared_heartbeats()[period_];
  shared.sessions.push_back(weak_from_this());
  if (shared.timer != 0) return;
  shared.timer = loop_.add_timer(period_, [&shared, &loop = loop_] {
    for (const std::weak_ptr<FrameSession>& each : std::exchange(shared.sessions, {})) {
      const std::shared_ptr<FrameSession> session = each.lock();
      if (session == nullptr || !session->is_open()) continue;
      shared.sessions.push_back(each);
      session->heartbeat();
      if (session->is_open()) session->options_.on_heartbeat();
    }
    if (shared.sessions.empty()) loop.remove_timer(std::exchange(shared.timer, 0));
  });
}

void FrameSession::route(const Hello& hello, Socket socket) {
  const auto found = routed_sessions().find(session_key(hello));
  if (found == routed_sessions().end()) return refuse(socket);
  found->second->offer(hello, std::move(socket));
}

// The peer dials several addresses at once, so only it can say which connection counts.
void FrameSession::offer(const Hello& hello, Socket socket) {
  if (state_ == State::Ended) return refuse(socket);
  if (dials_) {  // the accepting end has lost the connection, which this one may not notice while it rests
    if (search_timer_ == 0) search();
    return socket.reset();
  }
  if (hello.tag == 0) return socket.reset();  // a first connection that a later one has overtaken
  const auto offered = [](const Attempt& attempt) { return attempt.target == kOffered; };
  if (static_cast<size_t>(std::ranges::count_if(attempts_, offered)) == kMaxOffers) {
    discard(std::ranges::find_if(attempts_, offered));
  }
  Attempt& attempt = attempts_.emplace_back();
  attempt.target = kOffered;
  attempt.connection = watch(std::move(socket));
  attempt.connection->send(kSessionAnswer, {});
}

void FrameSession::refuse(const Socket& socket) { (void)send_frame(socket, kSessionEnd, {}, Deadline::after(0)); }

void FrameSession::refuse_all(ProcessServer& server, const CommId& communicator, Purpose purpose, int destination) {
  // It lives as long as the handler, so the timer can tell whether a later one has replaced that.
  const auto token = std::make_shared<bool>();
  server.loop().run([&] {
    server.register_handler(communicator, purpose, destination,
                            [token](const Hello&, const Socket& socket) { refuse(socket); });
    const auto timer = std::make_shared<EventLoop::TimerId>();
    *timer = server.loop().add_timer(kRefuseAllSeconds, [=, &server, handler = std::weak_ptr(token)] {
      if (!handler.expired()) server.unregister_handler(communicator, purpose, destination);
      server.loop().remove_timer(*timer);
    });
  });
}

void FrameSession::send(uint32_t type, std::string payload) {
  send(std::make_shared<const Frame>(Frame{type, std::move(payload)}));
}

void FrameSession::send(std::shared_ptr<const Frame> frame) {
  if (!is_open()) return;
  kept_bytes_ += cost_of(*frame);
  if (kept_bytes_ > options_.max_kept_bytes) return end(End::Broken, "it does not read what it is sent");
  kept_.push_back(std::move(frame));
  if (connection_ != nullptr) connection_->send(kept_.back()->type, kept_.back()->payload);
  if (connection_ == nullptr && may_rest() && ever_heard_ && search_timer_ == 0) search();
}

bool FrameSession::rests() const {
  const bool searches = search_timer_ != 0 && !overdue();
  return may_rest() && is_open() && ever_heard_ && kept_.empty() && !searches && !options_.awaits_peer();
}

void FrameSession::heartbeat(uint32_t type, std::string_view payload) {
  if (state_ == State::Ended) return;
  if (kept_.empty()) has_bulk_data_ = false;
  apply_dscp();
  const double elapsed = clock_.tick();
  if (rests()) {
    silent_ = 0;
    return stop_search();
  }
  if (ever_heard_ || connection_ != nullptr || !std::ranges::all_of(targets_, &Target::untried)) silent_ += elapsed;
  // Behind a backlog a heartbeat would tell nothing new, and pile up for as long as the peer is paused.
  if (connection_ != nullptr && !connection_->has_backlog()) acknowledge(type, payload, /*asks=*/may_rest());
  if (is_silent() && search_timer_ == 0) search();
}

void FrameSession::acknowledge(uint32_t type, std::string_view payload, bool asks) {
  bytes_to_acknowledge_ = 0;
  const auto flags = static_cast<uint8_t>((is_silent() ? kMissesHeartbeats : 0) | (asks ? kAsksForHeartbeat : 0));
  connection_->send(kSessionHeartbeat, WireWriter().number(received_).number(flags).number(type).raw(payload).take());
}

bool FrameSession::overdue() const { return silent_ > silence_limit(options_.timeout); }

bool FrameSession::peer_may_be_gone() const { return is_silent() && (was_closed_ || connect_error_ == ECONNREFUSED); }

std::string FrameSession::silence_text(std::optional<int> own_rank) const {
  char seconds[32];
  std::snprintf(seconds, sizeof seconds, "%.3g", options_.timeout);
  return std::string("gave no sign of life for ") + seconds + " s (THESEUS_HEARTBEAT_TIMEOUT)" + attempts_text() +
         (own_rank.has_value() ? "; seen from rank " + std::to_string(*own_rank) : "");
}

std::string FrameSession::attempts_text() const {
  std::string text;
  const char* separator = "; tried ";
  for (const Target& target : targets_) {
    if (target.outcome.empty()) continue;
    text += std::exchange(separator, ", ") + target.address.to_string() + " (" + target.outcome + ")";
  }
  return text;
}

void FrameSession::close(double at_least_seconds) {
  if (!is_open()) return;
  state_ = State::Closing;
  if (connection_ == nullptr && !ever_heard_ && (kept_.empty() || options_.sets_up)) return end(End::Closed, "");
  const Deadline deadline =
      Deadline::after(std::max({kLeastClosingSeconds, silence_limit(options_.timeout), at_least_seconds}));
  closing_timer_ = loop_.add_timer(period_, [self = shared_from_this(), deadline] {
    deadline.expired() ? self->end(End::Closed, "") : self->heartbeat();
  });
  if (connection_ != nullptr) connection_->send(kSessionEnd, {});
}

void FrameSession::drop() {
  if (!is_open()) return;
  state_ = State::Closing;
  end(End::Closed, "");
}

// The connection's callbacks own the session until that connection is closed.
std::shared_ptr<FrameConnection> FrameSession::watch(Socket socket) {
  const auto self = shared_from_this();
  const auto from = std::make_shared<const FrameConnection*>();
  FrameConnection::Callbacks callbacks;
  callbacks.on_frame = [self, from](const Frame& frame) { self->on_frame(*from, frame); };
  callbacks.on_close = [self, from](const std::string& why) { self->on_close(*from, why); };
  // A frame that takes long to arrive is no silence. It would otherwise start anew on one connection after another.
  callbacks.on_bytes = [self, from] {
    if (*from == self->connection_.get()) self->heard();
  };
  // The session applies its own limit to what is queued.
  auto connection = FrameConnection::open(loop_, std::move(socket), options_.max_frame_bytes + kSessionHeaderBytes,
                                          SIZE_MAX, std::move(callbacks));
  *from = connection.get();
  return connection;
}

FrameSession::AttemptRef FrameSession::attempt_of(const FrameConnection* connection) {
  return std::ranges::find_if(attempts_, [&](const Attempt& each) { return each.connection.get() == connection; });
}

void FrameSession::heard() {
  clock_.tick();
  silent_ = 0;
  ever_heard_ = reached_ = true;
}

void FrameSession::on_frame(const FrameConnection* from, const Frame& frame) {
  if (from != connection_.get()) {
    const auto attempt = attempt_of(from);
    if (frame.type == kSessionEnd) return failed(attempt, "it has closed the session", true);
    const bool chosen = dials_ || (attempt->target == kOffered && frame.type == kSessionResume);
    if (!chosen) return discard(attempt);
    adopt(attempt);
  }
  if (!dispatch(frame)) end(End::Broken, "it sent a malformed message");
}

bool FrameSession::dispatch(const Frame& frame) {
  switch (frame.type) {
    case kSessionHeartbeat: return on_heartbeat(frame);
    case kSessionAnswer: return dials_;
    case kSessionResume: {
      WireReader in(frame.payload);
      arriving_ = in.number<uint64_t>();
      return in.at_end() && arriving_ <= received_;
    }
    case kSessionEnd: end(End::Closed, "it closed the connection"); return true;
    default: break;
  }
  if (frame.payload.size() > options_.max_frame_bytes) return false;  // the connection allows for a heartbeat's header
  bytes_to_acknowledge_ += cost_of(frame);
  const bool is_new = arriving_++ == received_;
  if (is_new) ++received_;
  if (bytes_to_acknowledge_ >= kAcknowledgeBytes && !connection_->has_backlog()) acknowledge(0, {});
  if (is_new) deliver(frame);
  return true;
}

bool FrameSession::on_heartbeat(const Frame& frame) {
  WireReader in(frame.payload);
  const auto received = in.number<uint64_t>();
  const auto flags = in.number<uint8_t>();
  const auto type = in.number<uint32_t>();
  if (!in.ok() || received > acknowledged_ + kept_.size()) return false;
  for (; acknowledged_ < received; ++acknowledged_) {
    kept_bytes_ -= cost_of(*kept_.front());
    kept_.pop_front();
  }
  if ((flags & kAsksForHeartbeat) != 0 && !connection_->has_backlog()) acknowledge(0, {});
  // After an outage, TCP may resume one direction long before the other.
  if ((flags & kMissesHeartbeats) == 0) {
    stop_search();
  } else if (dials_ && search_timer_ == 0) {
    search();
  }
  if (type != 0) deliver({type, frame.payload.substr(sizeof received + sizeof(uint8_t) + sizeof type)});
  return true;
}

void FrameSession::deliver(const Frame& frame) const {
  if (is_open()) options_.on_frame(frame);
}

void FrameSession::on_close(const FrameConnection* from, const std::string& why) {
  if (from != connection_.get()) return failed(attempt_of(from), why, false);
  if (!from->ended_by_peer()) return end(End::Broken, why);
  was_closed_ = !from->was_reset();
  const bool may_be_proxy = is_persistent_ && is_open();
  if ((was_closed_ && !may_be_proxy) || (targets_.empty() && !expects_resumes_)) return end(End::Closed, why);
  THESEUS_INFO(kLogBootstrap, "lost the control connection with %s: %s", from->peer().c_str(), why.c_str());
  connection_ = nullptr;
  search();
}

void FrameSession::adopt(AttemptRef attempt) {
  // With a reset, because the peer would take a clean end for the end of this process.
  if (connection_ != nullptr) connection_->reset();
  connection_ = std::move(attempt->connection);
  attempts_.erase(attempt);
  stop_search();
  while (!attempts_.empty()) discard(attempts_.begin());
  proven_ = connection_->remote_address();
  dscp_of_socket_.reset();
  apply_dscp();
  was_closed_ = false;
  if (ever_heard_) THESEUS_INFO(kLogBootstrap, "resumed the control connection with %s", connection_->peer().c_str());
  heard();
  connection_->send(kSessionResume, WireWriter().number(acknowledged_).take());
  for (const auto& frame : kept_) connection_->send(frame->type, frame->payload);
  if (state_ == State::Closing) connection_->send(kSessionEnd, {});
  if (is_open() && options_.on_connect) options_.on_connect();
}

// The first round runs from the loop, so that no callback comes from inside a call of the session's owner.
void FrameSession::search() {
  loop_.remove_timer(search_timer_);
  search_timer_ = loop_.add_timer(0, [self = shared_from_this()] { self->search_round(kFirstRetrySeconds); });
}

// Fresh attempts go beside the older ones, because TCP doubles its own pauses and would miss the end of an outage.
void FrameSession::search_round(double next_seconds) {
  const double backoff = may_rest() ? std::min(kRetryPerSilence * silent_, kLongestRetrySeconds) : 0;
  const double pause = overdue() ? std::max(kOverdueRetrySeconds, backoff) : period_ / 2;
  loop_.remove_timer(search_timer_);
  search_timer_ = loop_.add_timer(std::min(next_seconds, pause), [self = shared_from_this(), next_seconds, pause] {
    self->search_round(std::min(2 * next_seconds, pause));
  });
  // The kernel of a paused process queues connections, and a long pause must not fill that queue.
  const double connected_pause = overdue() ? silent_ / 2 : period_;
  const uint64_t now = now_ns();
  std::vector<bool> waiting(targets_.size());
  for (auto next = attempts_.begin(); next != attempts_.end();) {
    const auto attempt = next++;
    if (attempt->target == kOffered) continue;
    const double age = static_cast<double>(now - attempt->begun_ns) * 1e-9;
    const bool is_connected = attempt->connection != nullptr;
    if (age < (is_connected ? connected_pause : pause / 2)) {
      waiting[attempt->target] = true;
    } else if (age > kAttemptSeconds) {
      // A later attempt may have reached the host of a paused process.
      const auto has_reached = [&](const Attempt& each) {
        return each.target == attempt->target && each.connection != nullptr;
      };
      std::ranges::any_of(attempts_, has_reached) ? discard(attempt) : connected(attempt, ETIMEDOUT);
      if (state_ == State::Ended) return;
    }
  }
  const bool all = dials_ || may_rest() || !has_proven_target();
  const bool leads =
      options_.sets_up && !ever_heard_ && static_cast<double>(now - begun_ns_) * 1e-9 < kFirstAddressLeadSeconds;
  for (size_t i = 0; i < targets_.size() && state_ != State::Ended; ++i) {
    if (!waiting[i] && (all || is_proven(targets_[i]))) connect(i);
    if (leads && !targets_[i].failed) break;
  }
}

void FrameSession::stop_search() {
  if (search_timer_ == 0) return;
  loop_.remove_timer(std::exchange(search_timer_, 0));
  connect_error_ = 0;
  for (auto next = attempts_.begin(); next != attempts_.end();) {
    if (const auto attempt = next++; attempt->target != kOffered) discard(attempt);
  }
  for (Target& target : targets_) target = {target.address, ""};
}

void FrameSession::connect(size_t target) {
  Target& to = targets_[target];
  Result<Socket> socket = Socket::open_tcp(to.address);
  const Status opened =
      socket.ok() && target < options_.sources.size() ? socket->bind_source(options_.sources[target]) : socket.status();
  if (!opened.ok()) {
    to = {to.address, opened.message(), true, false, true};
    return;
  }
  if (to.untried) to = {to.address, ""};
  if (to.outcome.empty()) to.outcome = "no answer";
  const auto attempt = attempts_.emplace(attempts_.end());
  attempt->target = target;
  attempt->connecting = std::move(*socket);
  if (const int error = attempt->connecting.start_connect(to.address); error != 0) return connected(attempt, error);
  loop_.watch(attempt->connecting.fd(), EPOLLOUT, [self = shared_from_this(), attempt](uint32_t) {
    self->connected(attempt, attempt->connecting.connect_error());
  });
}

void FrameSession::connected(AttemptRef attempt, int error) {
  const bool may_be_firewall =
      is_persistent_ && !was_closed_ && is_open() && !targets_[attempt->target].address.is_loopback();
  const bool may_pass = may_be_firewall || (options_.sets_up && dials_ && !ever_heard_);
  if (has_proven_target() ? is_proven(targets_[attempt->target]) : attempt->target == 0) connect_error_ = error;
  if (error == ETIMEDOUT) return failed(attempt, "no answer", false);
  if (error != 0) return failed(attempt, std::strerror(error), error == ECONNREFUSED && !may_pass);
  reached_ = true;
  Target& target = targets_[attempt->target];
  target = {target.address, "connected, but no answer"};
  if (dials_ || may_rest()) {
    Hello hello = dials_ ? hello_ : reversed_hello(hello_);
    hello.tag = static_cast<uint64_t>(hello_.purpose);
    if (ever_heard_) hello.purpose = Purpose::Resume;
    const Status said = attempt->connecting.send_all(&hello, sizeof hello, Deadline::after(0));
    if (!said.ok()) return failed(attempt, said.message(), false);
  }
  attempt->connection = watch(std::move(attempt->connecting));
}

// An address that has never carried the session may lead to a firewall or to another host. Its refusal counts only if
// no better address is known, and all others have failed too.
void FrameSession::failed(AttemptRef attempt, const std::string& why, bool refused) {
  const size_t index = attempt->target;
  discard(attempt);
  if (index == kOffered) return;
  Target& target = targets_[index];
  target = {target.address, why, true, refused};
  const bool all_failed = !has_proven_target() && std::ranges::all_of(targets_, &Target::failed);
  for (const Target& each : targets_) {
    if (!each.refused || !(all_failed || is_proven(each))) continue;
    return end(End::Refused, "cannot connect to " + each.address.to_string() + ": " + each.outcome);
  }
}

void FrameSession::discard(AttemptRef attempt) {
  if (attempt->connection != nullptr) attempt->connection->reset();
  if (attempt->connecting.valid()) loop_.unwatch(attempt->connecting.fd());
  attempts_.erase(attempt);
}

bool FrameSession::has_proven_target() const {
  return std::ranges::any_of(targets_, [this](const Target& target) { return is_proven(target); });
}

void FrameSession::end(End how, const std::string& why) {
  const auto self = shared_from_this();
  const bool was_open = std::exchange(state_, State::Ended) == State::Open;
  loop_.remove_timer(closing_timer_);
  stop_search();
  while (!attempts_.empty()) discard(attempts_.begin());
  if (connection_ != nullptr) std::exchange(connection_, nullptr)->close();
  kept_.clear();
  const auto found = routed_sessions().find(session_key(dials_ ? reversed_hello(hello_) : hello_));
  if (found != routed_sessions().end() && found->second == self) routed_sessions().erase(found);
  if (was_open) options_.on_end(how, why);
}

}  // namespace theseus
