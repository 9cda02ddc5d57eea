#include "transport/verbs/service.h"

#include <poll.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>

#include <atomic>
#include <cerrno>
#include <cstdlib>
#include <system_error>
#include <thread>
#include <utility>

#include "base/clock.h"
#include "base/os/fork.h"
#include "base/os/per_process.h"
#include "base/os/thread.h"

namespace theseus::verbs {
namespace {

constexpr double kTurnSeconds = 0.05;
constexpr int kMaxBlockingThreads = 16;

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

Endpoint::Endpoint(Service& service, const Port& port, std::unique_ptr<Ring> ring, std::shared_ptr<Wakeup> wakeup)
    : port_(port), ring_(std::move(ring)), wakeup_(std::move(wakeup)), service_(service), key_(next_endpoint_key()) {}

// All that touches the side channel is posted, also on the service's thread, so that it keeps the order of the calls.
void Endpoint::open_side_channel(Socket socket) {
  service_.loop_.post([self = shared_from_this(), socket = std::make_shared<Socket>(std::move(socket))] {
    Endpoint* const endpoint = self.get();
    self->service_.endpoints_[self->key_] = self;
    self->side_channel_ = FrameConnection::open(
        self->service_.loop_, std::move(*socket), 2 * kMaxWriteBytes, 4 * kMaxRingBytes,
        {[endpoint](const Frame& frame) { endpoint->shared_from_this()->take_frame(frame); },
         [endpoint](const std::string& why) {
           const bool orderly = endpoint->side_channel_->ended_by_peer();
           endpoint->shared_from_this()->end_side_channel(orderly ? Status() : Status::remote(why));
         }});
  });
}

// Destructors reach this and signal(), so neither uses shared_from_this(), which may throw.
void Endpoint::close_side_channel() {
  service_.loop_.post([self = weak_from_this().lock()] {
    if (self->side_channel_ != nullptr) self->side_channel_->close();
    self->service_.endpoints_.erase(self->key_);
  });
}

void Endpoint::signal(Signal signal, std::string payload) {
  service_.loop_.post([self = weak_from_this().lock(), signal, payload = std::move(payload)] {
    if (self->side_channel_ == nullptr || !self->side_channel_->is_open()) return;
    self->side_channel_->send(static_cast<uint32_t>(signal), payload);
  });
}

void Endpoint::take_frame(const Frame& frame) {
  std::unique_lock lock(mutex_);
  WireReader in(frame.payload);
  const bool understood = on_signal(static_cast<Signal>(frame.type), in);
  wakeup_->raise();
  if (understood) return;
  lock.unlock();
  side_channel_->close();
  end_side_channel(Status::internal("malformed frame: check that all ranks run the same version of the library"));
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
  THESEUS_TRY(ring_->register_with(port_));
  if (made_queue_ == nullptr) {
    Result<std::shared_ptr<CompletionQueue>> queue = CompletionQueue::make(port_, kQueueEntries, key_);
    if (!queue.ok()) return queue.status();
    made_queue_ = std::move(*queue);
    queue_.store(made_queue_.get(), std::memory_order_release);
  }
  return QueuePair::make(port_, made_queue_, sends, receives, request_id(lane, /*receive=*/true));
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

void Endpoint::connect_pair(std::shared_ptr<QueuePair> pair, const PairAddress& peer, uint8_t traffic_class,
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

Result<Service*> Service::get() {
  THESEUS_TRY(check_not_forked());
  return per_process([] {
    const Result<EventLoop*> loop = EventLoop::start();
    if (!loop.ok()) return new Result<Service*>(loop.status());
    auto* const service = new Service(**loop);
    on_exit([](int /*status*/, void* running) { static_cast<Service*>(running)->finish_all(); }, service);
    return new Result<Service*>(service);
  });
}

Service::Service(EventLoop& loop) : loop_(loop) {
  loop_.post([] { become_library_thread("theseus-verbs"); });
  loop_.add_timer(kTurnSeconds, [this] { give_turns(); });
  for (Port* const port : ports().usable) {
    loop_.watch(port->completion_fd(), EPOLLIN, [this, port](uint32_t) { take_completions(*port); });
    loop_.watch(port->event_fd(), EPOLLIN, [this, port](uint32_t) {
      port->take_events();
      give_turns();
    });
  }
}

// A program may end right after its last call, and expects what it sent to arrive.
void Service::finish_all() {
  if (stamp_.inherited()) return;
  const Deadline deadline = Deadline::after(kLingerSeconds);
  for (bool done = false; !done && !deadline.expired(); ::poll(nullptr, 0, 1)) {
    done = true;
    loop_.run([&] {
      for (const auto& [key, endpoint] : endpoints_) done &= endpoint->finish();
    });
  }
}

void Service::give_turns() {
  for (const auto& [key, endpoint] : endpoints_) {
    const std::lock_guard lock(endpoint->mutex_);
    endpoint->on_turn(now_ns());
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
