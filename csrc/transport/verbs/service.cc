#include "transport/verbs/service.h"

#include <poll.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstdlib>
#include <system_error>
#include <thread>
#include <utility>

#include "base/clock.h"
#include "base/env.h"
#include "base/os/fork.h"
#include "base/os/per_process.h"
#include "base/os/thread.h"

namespace theseus::verbs {
namespace {

constexpr double kTurnSeconds = 0.05;
constexpr int kMaxBlockingThreads = 16;
// A connection may be parked after this time. It doubles whenever that happens, so that one which is used in every step
// of a job does not pay for a new queue pair each time.
constexpr uint64_t kIdleNs = 500'000'000;
constexpr uint32_t kMostIdleDoublings = 7;
// The thread has more urgent work.
constexpr uint64_t kParkingTurnNs = 5'000'000;

// The rest of a limit is for the connections that open next, and for the NICs' queues.
size_t pinned_budget() {
  static const size_t lockable = lockable_bytes();
  return std::min(static_cast<size_t>(settings::ib_pinned_bytes()), lockable / 2);
}

uint64_t next_endpoint_key() {
  static std::atomic<uint64_t> last{0};
  return ++last;
}

}  // namespace

Result<std::shared_ptr<Wakeup>> Wakeup::make() {
  Fd event(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK));
  if (!event) return descriptor_error("cannot open the RDMA transport", errno);
  return std::make_shared<Wakeup>(std::move(event));
}

void Wakeup::raise() const { eventfd_write(event_.get(), 1); }

void Wakeup::reset() const {
  eventfd_t count = 0;
  eventfd_read(event_.get(), &count);
}

Endpoint::Endpoint(Service& service, const Domain& domain, std::unique_ptr<Ring> ring, std::shared_ptr<Wakeup> wakeup,
                   std::shared_ptr<SideChannel> side_channel)
    : domain_(domain),
      port_(domain.port()),
      ring_(std::move(ring)),
      wakeup_(std::move(wakeup)),
      side_channel_(std::move(side_channel)),
      service_(service),
      key_(next_endpoint_key()) {}

// Frames are passed on to the service's thread: the mutex may be held during a command of the NIC, and the watch thread
// must not wait for that.
SideChannel::User Endpoint::begin_service() {
  EventLoop& loop = service_.loop_;
  loop.post([self = shared_from_this()] { self->service_.endpoints_[self->key_] = self; });
  const auto on_frame = [&loop, weak = weak_from_this()](Frame frame) {
    loop.post([weak, frame = std::move(frame)] {
      if (const auto self = weak.lock()) self->take_frame(frame);
    });
  };
  const auto on_end = [&loop, weak = weak_from_this()](const Status& why) {
    loop.post([weak, why] {
      if (const auto self = weak.lock()) self->end_side_channel(why);
    });
  };
  return {on_frame, on_end, [wakeup = wakeup_] { wakeup->raise(); }};
}

void Endpoint::close_side_channel() {
  if (std::exchange(closed_, true)) return;
  side_channel_->close(number_);
  service_.loop_.post([&service = service_, key = key_] { service.endpoints_.erase(key); });
}

void Endpoint::signal(Signal signal, std::string_view payload) {
  if (!closed_) side_channel_->send(number_, signal, payload);
}

void Endpoint::take_frame(const Frame& frame) {
  std::unique_lock lock(mutex_);
  if (closed_) return;
  WireReader in(frame.payload);
  const bool understood = on_signal(static_cast<Signal>(frame.type), in);
  wakeup_->raise();
  lock.unlock();
  if (!understood) end_side_channel(malformed_signal());
}

void Endpoint::end_side_channel(const Status& why) {
  const std::lock_guard lock(mutex_);
  on_close(why);
  close_side_channel();
  wakeup_->raise();
}

Result<std::shared_ptr<QueuePair>> Endpoint::make_pair(uint32_t lane, uint32_t sends, uint32_t receives) {
  THESEUS_TRY(port_.address().status());
  const std::lock_guard lock(making_mutex_);
  THESEUS_TRY(ring_->register_with(domain_));
  if (made_queue_ == nullptr) {
    Result<std::shared_ptr<CompletionQueue>> queue = CompletionQueue::make(port_, queue_entries(most_lanes_), key_);
    if (!queue.ok()) return queue.status();
    made_queue_ = std::move(*queue);
    queue_.store(made_queue_.get(), std::memory_order_release);
  }
  return QueuePair::make(domain_, made_queue_, sends, receives, request_id(lane, /*receive=*/true));
}

// The NIC's commands run without the mutex, which the service's thread takes at every turn.
void Endpoint::make_pair_later(uint32_t lane, uint32_t sends, uint32_t receives,
                               std::function<void(Result<std::shared_ptr<QueuePair>>)> done) {
  service_.run_blocking([weak = weak_from_this(), lane, sends, receives, done = std::move(done)] {
    const std::shared_ptr<Endpoint> self = weak.lock();
    if (self == nullptr) return;
    Result<std::shared_ptr<QueuePair>> pair = self->make_pair(lane, sends, receives);
    const std::lock_guard lock(self->mutex_);
    done(std::move(pair));
    self->wakeup_->raise();
  });
}

void Endpoint::connect_pair(std::shared_ptr<QueuePair> pair, const PairAddress& peer, FabricClass traffic_class,
                            std::function<void(const Status&)> done) {
  service_.run_blocking([weak = weak_from_this(), pair = std::move(pair), peer, traffic_class, done = std::move(done)] {
    const Status status = pair->connect(peer, traffic_class);
    const std::shared_ptr<Endpoint> self = weak.lock();
    if (self == nullptr) return;
    const std::lock_guard lock(self->mutex_);
    done(status);
    self->wakeup_->raise();
  });
}

void Endpoint::arm() {
  const CompletionQueue* const queue = queue_.load(std::memory_order_acquire);
  if (queue != nullptr && !std::exchange(armed_, true)) queue->arm();
}

void Endpoint::enter_parked(bool discard) {
  const std::lock_guard lock(making_mutex_);
  queue_.store(nullptr, std::memory_order_release);
  made_queue_ = nullptr;
  armed_ = false;
  ring_->deregister(discard);
  ++parkings_;
}

std::optional<uint64_t> Endpoint::long_idle_since(uint64_t now) {
  const std::optional<uint64_t> position = idle_position();
  if (std::exchange(last_idle_position_, position) != position || !position.has_value()) idle_since_ns_ = now;
  const bool is_long = now - idle_since_ns_ >= kIdleNs << std::min(parkings_, kMostIdleDoublings);
  return is_long ? std::optional(idle_since_ns_) : std::nullopt;
}

Result<Service*> Service::get() {
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  return per_process([&] {
    const Result<EventLoop*> loop = EventLoop::start();
    if (!loop.ok()) return new Result<Service*>(loop.status());
    auto* const service = new Service(**loop, (*server)->loop());
    on_exit([](int /*status*/, void* running) { static_cast<Service*>(running)->finish_all(); }, service);
    return new Result<Service*>(service);
  });
}

Service::Service(EventLoop& loop, EventLoop& watch_loop) : loop_(loop), watch_loop_(watch_loop) {
  loop_.post([] { become_library_thread("theseus-verbs"); });
  loop_.add_timer(kTurnSeconds, [this] {
    give_turns();
    park_idle();
  });
  for (Port* const port : ports().usable) {
    // The descriptors of a device that was removed report an error for good.
    loop_.watch(port->completion_fd(), EPOLLIN, [this, port](uint32_t events) {
      if ((events & (EPOLLERR | EPOLLHUP)) != 0) loop_.unwatch(port->completion_fd());
      take_completions(*port);
    });
    loop_.watch(port->event_fd(), EPOLLIN, [this, port](uint32_t events) {
      port->take_events();
      if ((events & (EPOLLERR | EPOLLHUP)) != 0) {
        loop_.unwatch(port->event_fd());
        port->mark_removed();
      }
      give_turns();
    });
  }
}

// A program may end right after its last call, and expects what it sent to arrive.
void Service::finish_all() {
  if (stamp_.inherited()) return;
  for (bool done = false; !done; ::poll(nullptr, 0, 1)) {
    done = true;
    loop_.run([&] {
      for (const auto& [key, endpoint] : endpoints_) done &= endpoint->finish();
    });
  }
  // For the last frames. A signal handler that calls exit() may have interrupted what the watch thread waits for.
  const auto sent = std::make_shared<std::atomic<bool>>(false);
  watch_loop_.post([sent] { *sent = true; });
  for (const Deadline soon = Deadline::after(1); !*sent && !soon.expired();) ::poll(nullptr, 0, 1);
}

void Service::give_turns() {
  for (const auto& [key, endpoint] : endpoints_) {
    const std::lock_guard lock(endpoint->mutex_);
    endpoint->on_turn(now_ns());
  }
}

void Service::park_idle() {
  const uint64_t now = now_ns();
  std::multimap<uint64_t, Endpoint*> by_age;
  for (const auto& [key, endpoint] : endpoints_) {
    const std::lock_guard lock(endpoint->mutex_);
    if (const std::optional<uint64_t> since = endpoint->long_idle_since(now)) by_age.emplace(*since, endpoint.get());
  }
  if (by_age.empty()) return;
  const size_t budget = pinned_budget();
  size_t bytes = Ring::registered_bytes();
  for (auto next = by_age.begin(); next != by_age.end() && bytes > budget && now_ns() < now + kParkingTurnNs; ++next) {
    Endpoint& endpoint = *next->second;
    const std::lock_guard lock(endpoint.mutex_);
    if (!endpoint.long_idle_since(now).has_value()) continue;
    endpoint.park();
    endpoint.idle_since_ns_ = now;  // a sender may take a while, or have data after all
    bytes -= std::min(bytes, endpoint.ring_->size());
  }
}

void Service::take_completions(const Port& port) {
  for (const uint64_t key : port.take_completed()) {
    const auto found = endpoints_.find(key);
    if (found == endpoints_.end()) continue;
    Endpoint& endpoint = *found->second;
    const std::lock_guard lock(endpoint.mutex_);
    endpoint.armed_ = false;
    endpoint.on_turn(now_ns());
    endpoint.wakeup_->raise();
  }
}

void Service::run_blocking(std::function<void()> call) {
  const std::lock_guard lock(blocking_mutex_);
  blocking_.push_back(std::move(call));
  if (blocking_threads_ == kMaxBlockingThreads) return;
  ++blocking_threads_;
  try {
    std::thread([this] {
      become_library_thread("theseus-connect");
      work_off_blocking();
    }).detach();
  } catch (const std::system_error&) {
    loop_.post([this] { work_off_blocking(); });
  }
}

void Service::work_off_blocking() {
  std::unique_lock lock(blocking_mutex_);
  while (!blocking_.empty()) {
    std::function<void()> call = std::move(blocking_.front());
    blocking_.pop_front();
    lock.unlock();
    call();
    call = nullptr;
    lock.lock();
  }
  --blocking_threads_;
}

}  // namespace theseus::verbs
