#include "bootstrap/process_server.h"

#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <chrono>
#include <cstring>
#include <mutex>
#include <thread>

#include "base/env.h"
#include "base/log.h"
#include "base/os/dscp.h"
#include "base/os/per_process.h"
#include "base/os/thread.h"
#include "bootstrap/interfaces.h"
#include "bootstrap/nccl_hello.h"

namespace theseus {
namespace {

constexpr double kHelloSeconds = 10;
constexpr size_t kMostToldListeners = 16;
constexpr size_t kMaxPendingHellos = 512;
constexpr double kParkedSeconds = 300;
constexpr double kAcceptFailureSeconds = 5;
constexpr size_t kMaxParked = 4096;

uint64_t seconds_from_now(double seconds) { return now_ns() + static_cast<uint64_t>(seconds * 1e9); }

Status say(const Socket& socket, const Hello& hello, const Deadline& deadline) {
  return socket.send_all(&hello, sizeof hello, deadline);
}

struct Advertised {
  std::mutex mutex;
  Address address;  // that this process last advertised first; peers' link-local addresses are on its link
  std::vector<Address> rails;
};

Advertised& advertised() {
  return per_process([] { return new Advertised; });
}

constexpr std::chrono::milliseconds kReconnectPause{50};

// Whether a connection has failed as it does during an outage. A refusal shows that the listener is gone.
bool may_pass(const Status& failure) {
  return std::ranges::any_of(std::array{ENETUNREACH, EHOSTUNREACH, ECONNRESET, ECONNABORTED, EPIPE}, [&](int error) {
    return failure.message().find(std::strerror(error)) != std::string::npos;
  });
}

std::vector<Address> on_own_link(std::vector<Address> addresses) {
  const std::lock_guard lock(advertised().mutex);
  for (Address& address : addresses) address = address.on_link_of(advertised().address);
  return addresses;
}

}  // namespace

ProcessServer::Key ProcessServer::key_of(const CommId& communicator, Purpose purpose, int destination) {
  return {communicator.high, communicator.low, static_cast<uint32_t>(purpose), destination};
}

Result<ProcessServer*> ProcessServer::get() {
  arm_fork_guard();
  return get_forkable();
}

Result<ProcessServer*> ProcessServer::get_forkable() {
  THESEUS_TRY(check_not_forked());
  static ProcessServer* server = nullptr;
  const std::lock_guard lock(per_process([] { return new std::mutex; }));
  if (server == nullptr || server->generation_ != fork_generation()) {
    auto created = create();
    if (!created.ok()) return created;
    server = created.value();
  }
  return server;
}

Result<ProcessServer*> ProcessServer::create() {
  raise_descriptor_limit();
  control_dscp.store(0, std::memory_order_relaxed);  // a forked child has inherited its parent's
  std::unique_ptr<ProcessServer> server(new ProcessServer);
  server->unix_name_ = "theseus-" + std::to_string(getpid()) + "-" + random_id().to_string();
  auto unix_listener = Socket::listen_unix(server->unix_name_);
  if (!unix_listener.ok()) return unix_listener.status();

  auto loop = EventLoop::start();
  if (!loop.ok()) return loop.status();
  server->loop_ = loop.value();
  server->loop_->post([] { is_watch_thread = true; });
  ProcessServer* self = server.release();  // for the life of the process, like the loop
  self->serve(std::make_shared<Socket>(std::move(unix_listener).value()), true);
  self->loop_->add_timer(0.5, [self] { self->expire(); });
  THESEUS_INFO(kLogBootstrap, "listening at the Unix socket @%s", self->unix_name_.c_str());
  return self;
}

void ProcessServer::serve(std::shared_ptr<Socket> listener, bool is_unix) {
  loop_->watch(listener->fd(), EPOLLIN, [this, listener, is_unix](uint32_t) { accept_all(listener, is_unix); });
}

void ProcessServer::accept_all(const std::shared_ptr<Socket>& listener, bool is_unix) {
  // Bounded, so that a flood of connections does not keep heartbeats waiting.
  for (int i = 0; i < 64; ++i) {
    auto accepted = listener->accept(Deadline::after(0));
    if (!accepted.ok()) {
      if (accepted.status().code() != Code::Timeout) {
        THESEUS_WARN(accepted.status().message());
        pause(listener, is_unix);
        if (report_accept_failure_ns_ == 0) report_accept_failure_ns_ = seconds_from_now(kAcceptFailureSeconds);
        if (now_ns() >= report_accept_failure_ns_ && on_accept_failure_) on_accept_failure_(accepted.status());
      }
      return;
    }
    report_accept_failure_ns_ = 0;
    if (is_unix && !accepted->peer_is_same_user()) continue;
    await_hello(std::move(accepted).value());
  }
}

// Out of descriptors: the waiting connection stays readable, and the loop would spin on it.
void ProcessServer::pause(const std::shared_ptr<Socket>& listener, bool is_unix) {
  // A connection without a hello after a second is probably not a rank's, and holds a descriptor that a rank could use.
  const uint64_t stale = seconds_from_now(kHelloSeconds - 1);
  while (!pending_hellos_.empty() && pending_hellos_.front()->deadline_ns <= stale)
    settle_oldest_hello("descriptors ran out");
  loop_->unwatch(listener->fd());
  auto timer = std::make_shared<EventLoop::TimerId>(0);
  *timer = loop_->add_timer(0.1, [this, listener, is_unix, timer] {
    loop_->remove_timer(*timer);
    serve(listener, is_unix);
  });
}

void ProcessServer::await_hello(Socket socket) {
  if (pending_hellos_.size() >= kMaxPendingHellos) settle_oldest_hello("too many connections that say nothing");
  auto pending = std::make_shared<PendingHello>();
  pending->socket = std::move(socket);
  pending->deadline_ns = seconds_from_now(kHelloSeconds);
  pending_hellos_.push_back(pending);
  loop_->watch(pending->socket.fd(), EPOLLIN, [this, pending](uint32_t) { read_hello(pending); });
}

void ProcessServer::read_hello(const std::shared_ptr<PendingHello>& pending) {
  const ssize_t got =
      recv(pending->socket.fd(), pending->bytes + pending->received, sizeof(Hello) - pending->received, 0);
  if (got < 0 && (errno == EAGAIN || errno == EINTR)) return;
  if (got <= 0) return drop(pending, "it closed before its hello was complete");
  pending->received += static_cast<size_t>(got);

  Hello hello;
  std::memcpy(static_cast<void*>(&hello), pending->bytes, sizeof hello);
  const auto rendezvous = fallbacks_.find(static_cast<uint32_t>(Purpose::Rendezvous));
  const bool is_of_nccl = begins_nccl_hello(hello.magic) && rendezvous != fallbacks_.end();
  if (pending->received >= sizeof hello.magic && hello.magic != Hello::kMagic && !is_of_nccl) {
    return drop(pending, "wrong magic");
  }
  if (pending->received < sizeof hello) return;
  if (hello.version != Hello::kVersion && !is_of_nccl) return drop(pending, "another version of the protocol");

  loop_->unwatch(pending->socket.fd());
  pending_hellos_.remove(pending);
  is_of_nccl ? (*rendezvous->second)(hello, std::move(pending->socket)) : route(hello, std::move(pending->socket));
}

void ProcessServer::drop(const std::shared_ptr<PendingHello>& pending, const char* why) {
  THESEUS_INFO(kLogBootstrap, "dropped a connection from %s: %s", pending->socket.remote_address().to_string().c_str(),
               why);
  const auto keep = pending;  // the argument may live in pending_hellos_
  loop_->unwatch(keep->socket.fd());
  pending_hellos_.remove(keep);
  keep->socket.close();
}

// After a pause of this process the hello may be there, with data behind it that counts as delivered.
void ProcessServer::settle_oldest_hello(const char* why) {
  const std::shared_ptr<PendingHello> oldest = pending_hellos_.front();
  read_hello(oldest);
  if (oldest->socket.valid()) drop(oldest, why);
}

void ProcessServer::route(const Hello& hello, Socket socket) {
  const Key key = key_of(hello.communicator, hello.purpose, hello.destination);
  if (const auto found = handlers_.find(key); found != handlers_.end()) {
    const auto handler = found->second;  // may unregister itself
    return (*handler)(hello, std::move(socket));
  }
  if (const auto found = fallbacks_.find(static_cast<uint32_t>(hello.purpose)); found != fallbacks_.end()) {
    return (*found->second)(hello, std::move(socket));
  }
  if (const auto found = expected_.find(key); found != expected_.end() && found->second.size() < kMaxParked) {
    return found->second.push_back({hello, std::move(socket), UINT64_MAX});
  }
  if (parked_.size() >= kMaxParked) return;
  parked_.emplace(key, Parked{hello, std::move(socket), seconds_from_now(kParkedSeconds)});
}

void ProcessServer::expire() {
  const uint64_t now = now_ns();
  while (!pending_hellos_.empty() && pending_hellos_.front()->deadline_ns <= now)
    settle_oldest_hello("no hello in time");
  std::erase_if(parked_, [now](const auto& entry) { return entry.second.deadline_ns <= now; });
}

void ProcessServer::register_handler(const CommId& communicator, Purpose purpose, int destination, Handler handler) {
  const Key key = key_of(communicator, purpose, destination);
  auto shared = std::make_shared<Handler>(std::move(handler));
  loop_->run([this, key, shared] {
    handlers_[key] = shared;
    std::vector<Parked> waiting;
    if (auto expected = expected_.extract(key)) waiting = std::move(expected.mapped());
    const auto [first, last] = parked_.equal_range(key);
    for (auto entry = first; entry != last; ++entry) waiting.push_back(std::move(entry->second));
    parked_.erase(first, last);
    for (Parked& parked : waiting) (*shared)(parked.hello, std::move(parked.socket));
  });
}

void ProcessServer::expect_handler(const CommId& communicator, Purpose purpose, int destination) {
  loop_->run([&] { expected_.try_emplace(key_of(communicator, purpose, destination)); });
}

void ProcessServer::unregister_handler(const CommId& communicator, Purpose purpose, int destination) {
  const Key key = key_of(communicator, purpose, destination);
  const auto forget = [this, key] {
    handlers_.erase(key);
    parked_.erase(key);
    expected_.erase(key);
  };
  // On the watch thread at once: a registration that follows there must not be undone.
  loop_->on_thread() ? forget() : loop_->post(forget);
}

// The watch thread needs one turn to accept a connection and one to read its hello, after the turn that is under way.
void ProcessServer::flush_arrivals() {
  for (int turn = 0; turn < 3; ++turn) loop_->run([] {});
}

void ProcessServer::register_fallback(Purpose purpose, Handler handler) {
  auto shared = std::make_shared<Handler>(std::move(handler));
  loop_->run([this, purpose, shared] {
    fallbacks_[static_cast<uint32_t>(purpose)] = shared;
    std::vector<Parked> waiting;
    for (auto entry = parked_.begin(); entry != parked_.end();) {
      const bool wanted = entry->second.hello.purpose == purpose;
      if (wanted) waiting.push_back(std::move(entry->second));
      entry = wanted ? parked_.erase(entry) : std::next(entry);
    }
    for (Parked& parked : waiting) (*shared)(parked.hello, std::move(parked.socket));
  });
}

void ProcessServer::on_accept_failure(std::function<void(const Status&)> callback) {
  loop_->run([&] { on_accept_failure_ = std::move(callback); });
}

Result<std::vector<Address>> ProcessServer::addresses(const std::string& gloo_names) {
  auto addresses = control_addresses(gloo_names);
  if (!addresses.ok()) return addresses;
  std::vector<Address> reachable;
  Status failure;
  for (const Address& address : addresses.value()) {
    // One family is enough: an IPv6 address cannot be bound while it is tentative.
    const Result<Address> bound = listen_at(address);
    if (bound.ok()) reachable.push_back(*bound);
    if (failure.ok()) failure = bound.status();
  }
  if (reachable.empty()) return failure;
  const std::lock_guard lock(advertised().mutex);
  advertised().address = reachable.front();
  return reachable;
}

void ProcessServer::add_rail_address(const Address& address) {
  const std::lock_guard lock(advertised().mutex);
  if (std::ranges::count(advertised().rails, address) == 0) advertised().rails.push_back(address);
}

std::vector<Address> ProcessServer::rail_addresses() {
  const std::lock_guard lock(advertised().mutex);
  return advertised().rails;
}

Address ProcessServer::loopback_address() {
  for (const int family : {AF_INET, AF_INET6}) {
    if (const Result<Address> bound = listen_at(Address::loopback(family, 0)); bound.ok()) return *bound;
  }
  return {};
}

Result<Address> ProcessServer::listen_at(const Address& address) {
  THESEUS_TRY(check_not_forked());
  Result<Address> outcome = address;
  loop_->run([this, &address, &outcome] {
    if (const auto found = listening_.find(address.to_string()); found != listening_.end()) {
      outcome = found->second;
      return;
    }
    auto listener = Socket::listen(address);
    if (!listener.ok()) {
      outcome = listener.status();
      return;
    }
    outcome = listening_[address.to_string()] = address.with_port(listener->local_address().port());
    THESEUS_INFO(kLogBootstrap, "listening at %s", outcome->to_string().c_str());
    tcp_listeners_.push_back(listener->fd());
    serve(std::make_shared<Socket>(std::move(listener).value()), false);
  });
  return outcome;
}

void ProcessServer::mark_control_traffic(uint8_t dscp) {
  if (control_dscp.exchange(dscp, std::memory_order_relaxed) == dscp) return;
  for (const int listener : tcp_listeners_) set_socket_dscp(listener, dscp);
}

std::vector<Address> ProcessServer::listeners_for(const Address& peer) {
  std::vector<Address> listeners;
  loop_->run([&] {
    for (const auto& [asked, address] : listening_) {
      const bool is_local = address.is_link_local() || (address.is_loopback() && !peer.is_loopback());
      if (!is_local && listeners.size() < kMostToldListeners) listeners.push_back(address);
    }
  });
  return listeners;
}

Result<Socket> ProcessServer::connect(const std::vector<Address>& to, const Hello& hello, const Deadline& deadline,
                                      const Address& source) {
  THESEUS_TRY(check_not_forked());
  if (source.valid()) {
    for (const Address& address : to) {
      if (address.family() != source.family()) continue;
      auto socket = Socket::connect(address.on_link_of(source), deadline, source);
      if (socket.ok()) THESEUS_TRY(say(socket.value(), hello, deadline));
      return socket;
    }
    return Status::system("no address of the peer is of the same family as " + source.ip_string() + " here");
  }
  const Deadline outage = deadline.at_most(settings::heartbeat_timeout());
  for (;; std::this_thread::sleep_for(kReconnectPause)) {
    Result<Socket> socket = Socket::connect_any(on_own_link(to), deadline);
    const Status status = socket.ok() ? say(*socket, hello, deadline) : socket.status();
    if (status.ok()) return socket;
    if (outage.expired() || !may_pass(status)) return status;
  }
}

Result<Socket> ProcessServer::connect_unix(const std::string& name, const Hello& hello, const Deadline& deadline) {
  THESEUS_TRY(check_not_forked());
  auto socket = Socket::connect_unix(name, deadline);
  if (!socket.ok()) return socket;
  THESEUS_TRY(say(socket.value(), hello, deadline));
  return socket;
}

}  // namespace theseus
