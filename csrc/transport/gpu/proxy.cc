#include "transport/gpu/proxy.h"

#include <sched.h>

#include <algorithm>
#include <chrono>
#include <utility>

#include "base/env.h"
#include "base/log.h"
#include "base/os/thread.h"

namespace theseus {
namespace {

// Empty polls, with a yield between them, before the thread looks further. A poll is one system call for each
// connection with an awaited message.
constexpr int kSpinPolls = 40;
// After so long without a message, a sleep adds little to the wait, and the job may be stuck.
constexpr uint64_t kLongestSpinNs = 2'000'000'000;
// Sockets end a sleep, kernels do not: it sleeps for as long as it has waited already, within these bounds.
constexpr uint64_t kMinProxySleepNs = 20'000;
constexpr uint64_t kMaxProxySleepNs = 1'000'000;
// Before Ampere, a NIC reads pinned host memory faster.
constexpr int kFirstFastReadSm = 80;
// How often a wait checks its deadline.
constexpr auto kFlushCheck = std::chrono::milliseconds(20);

Status closed() { return Status::usage("the connections of this communicator are closed"); }

}  // namespace

Proxy::Proxy(cuda::Driver& driver, int device, std::unique_ptr<MultiRail> links, uint32_t slot_bytes,
             std::function<void(const Status&)> on_failure)
    : links_(std::move(links)),
      context_{driver, device, *links_},
      slot_bytes_(slot_bytes),
      on_failure_(std::move(on_failure)) {
  links_->post_all_buffers();
  // A proxy that lags behind the kernels sends the messages of several calls in one pass.
  context_.before_send = [this] {
    if (context_.sent >= next_change_.load(std::memory_order_relaxed)) follow_urgency();
  };
}

// The NICs let go of the slots before these are freed.
Proxy::~Proxy() {
  stop();
  links_.reset();
  if (copy_stream_ != nullptr) (void)context_.driver.destroy_stream(context_.device, copy_stream_);
}

Status Proxy::check_gpu_direct(int rail, bool outgoing) const {
  if (!links_->registers_memory()) return Status::usage("the network has no RDMA");
  const Result<cuda::DeviceInfo> info = context_.driver.device_info(context_.device);
  if (!info.ok()) return info.status();
  THESEUS_TRY(links_->check_gpu_direct(rail, info->pci));
  const bool reads_slowly = !context_.driver.emulated() && info->sm < kFirstFastReadSm;
  return outgoing && reads_slowly ? Status::usage("NICs read this GPU's memory too slowly") : Status();
}

Result<DeviceRange::Gpu> Proxy::gpu() {
  if (copy_stream_ == nullptr) {
    const Result<cuda::Stream> stream = context_.driver.create_stream(context_.device, cuda::Driver::Priority::High);
    if (!stream.ok()) return stream.status();
    copy_stream_ = *stream;
  }
  return DeviceRange::Gpu{context_.driver, context_.device, copy_stream_};
}

Result<const DeviceRange*> Proxy::make_device_slots(const Connection& connection, uint32_t slot_bytes) {
  const int rail = links_->registers_memory() ? links_->backend_rail(connection.peer, connection.rail) : 0;
  THESEUS_TRY(check_gpu_direct(rail, connection.outgoing));
  const Result<DeviceRange::Gpu> own = gpu();
  if (!own.ok()) return own.status();
  Result<std::unique_ptr<DeviceRange>> made = DeviceRange::allocate(*own, size_t{ProxyEnd::kSlots} * slot_bytes);
  if (!made.ok()) return made.status();
  DeviceRange& slots = **made;
  const Status registered =
      on_thread([&] { return links_->register_memory({slots.data(), slots.bytes(), {rail}, &slots}).status(); });
  if (!registered.ok()) return Status::system(registered.message());
  slots.close_dmabuf();
  device_bytes_ += slots.bytes();
  return device_slots_.emplace_back(std::move(*made)).get();
}

// The driver is called on the caller's thread: it may wait for a kernel, which may wait for the proxy.
Result<ProxyEnd*> Proxy::connect(const Connection& connection, ProxyOptions options) {
  options.slot_bytes = std::min(options.slot_bytes, slot_bytes_);
  const Result<const DeviceRange*> on_device =
      options.lines > 0 ? Status::usage("it is for small requests") : make_device_slots(connection, options.slot_bytes);
  const bool malformed_setting = on_device.status().code() == Code::InvalidArgument;
  if (malformed_setting) return on_device.status();
  if (links_->registers_memory()) {
    THESEUS_INFO(kLogNet, "GPU %d %s rank %d on rail %d %s%s", context_.device,
                 connection.outgoing ? "sends to" : "receives from", connection.peer, connection.rail,
                 on_device.ok() ? "by GPUDirect" : "through host memory: ", on_device.status().message().c_str());
  }
  Result<std::unique_ptr<ProxyEnd>> made =
      ProxyEnd::make(context_, connection, std::move(options), on_device.ok() ? *on_device : nullptr);
  if (!made.ok()) return made.status();
  ProxyEnd* const end = made->get();
  THESEUS_TRY(on_thread([&]() -> Status {
    THESEUS_TRY(end->open());
    ends_.push_back(std::move(*made));
    return {};
  }));
  return end;
}

Status Proxy::register_buffer(const void* data, size_t bytes) {
  std::vector<int> rails;
  Status refusal;
  for (int rail = 0; rail < links_->backend_rails(); ++rail) {
    refusal = check_gpu_direct(rail, /*outgoing=*/true);
    if (refusal.ok()) rails.push_back(rail);
  }
  if (rails.empty()) return refusal;
  const Result<DeviceRange::Gpu> own = gpu();
  if (!own.ok()) return own.status();
  std::unique_ptr<DeviceRange> range = DeviceRange::around(*own, data, bytes);
  return on_thread([&] { return context_.buffers.add(*links_, std::move(range), rails); });
}

// After a failure, the registration ends with the proxy.
void Proxy::deregister_buffer(const void* data) {
  (void)on_thread([&] {
    context_.buffers.remove(*links_, data);
    return Status();
  });
}

Status Proxy::on_thread(const std::function<Status()>& run) {
  Task task{run};
  std::unique_lock lock(mutex_);
  if (stopping_) return closed();
  if (!thread_.joinable()) thread_ = std::thread([this] { work(); });
  task_ = &task;
  interrupted_.store(true, std::memory_order_relaxed);
  changed_.notify_all();
  changed_.wait(lock, [&] { return task.outcome.has_value(); });
  return task.outcome.value_or(Status());
}

// A registration takes a while, for which announcements and aborts need not wait.
void Proxy::run_task(std::unique_lock<std::mutex>& lock) {
  Task* const task = task_;
  if (task == nullptr) return;
  Status outcome = stopping_ ? closed() : status_;
  lock.unlock();
  if (outcome.ok()) outcome = task->run();
  lock.lock();
  task->outcome = std::move(outcome);
  task_ = nullptr;
  busy_ = true;  // the links were touched, and have to be lent to the watch thread again
  changed_.notify_all();
}

void Proxy::announce(std::span<const ProxyUse> uses, uint64_t micro_batches, const Urgency& urgency) {
  const std::lock_guard lock(mutex_);
  if (std::exchange(last_urgency_, urgency) != urgency) {
    urgencies_.push_back({announced_sends_, urgency});
    next_change_.store(urgencies_.front().message, std::memory_order_relaxed);
  }
  for (const ProxyUse& use : uses) {
    const uint64_t messages = use.messages * micro_batches;
    if (use.end->connection().outgoing) {
      announced_sends_ += messages;
      if (!urgencies_.empty()) {
        urgencies_.back().sends.push_back({use.end, messages});
        use.end->add_later(messages);
      }
    }
    use.end->announce(messages, use.load);
  }
  busy_ = true;
  changed_.notify_all();
}

// Programs queue calls far ahead. Their kernels run in order, so a call's turn has come when all before it have sent.
// The ports have one urgency, so a less urgent call also lets the earlier messages leave first. A graph is announced
// only when it runs, and may swap its urgency with that of a call queued behind it.
void Proxy::follow_urgency() {
  while (context_.sent >= next_change_.load(std::memory_order_relaxed)) {
    std::unique_lock lock(mutex_);
    const UrgencyChange next = {urgencies_.front().message, urgencies_.front().urgency};
    lock.unlock();
    uint64_t released = 0;
    for (const auto& end : ends_) released += end->released();
    if (next.urgency.key > present_key_ && released < next.message) break;
    links_->set_urgency(next.urgency);
    present_key_ = next.urgency.key;
    lock.lock();
    for (const ProxyUse& use : urgencies_.front().sends) use.end->remove_later(use.messages);
    urgencies_.pop_front();
    next_change_.store(urgencies_.empty() ? UINT64_MAX : urgencies_.front().message, std::memory_order_relaxed);
  }
  links_->follow_level();
}

Status Proxy::flush(const Deadline& deadline) {
  std::unique_lock lock(mutex_);
  while (busy_ && status_.ok()) {
    if (stopping_) return closed();
    if (deadline.expired()) return deadline.status("handing over messages of kernels to the network");
    changed_.wait_for(lock, kFlushCheck);
  }
  return status_;
}

void Proxy::drain(const Deadline& deadline) {
  std::unique_lock lock(mutex_);
  // The pass under way may have looked at an end before its kernel posted.
  const uint64_t enough = quiet_passes_.load() + 2;
  while (busy_ && status_.ok() && !stopping_ && quiet_passes_.load() < enough && stuck_on() < 0 &&
         !deadline.expired()) {
    changed_.wait_for(lock, std::chrono::milliseconds(1));
  }
}

void Proxy::abort() {
  const std::lock_guard lock(mutex_);
  if (status_.ok()) status_ = Status::usage("the connections of this communicator were aborted");
  interrupted_.store(true, std::memory_order_relaxed);
  changed_.notify_all();
}

void Proxy::stop() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
    interrupted_.store(true, std::memory_order_relaxed);
    changed_.notify_all();
  }
  if (thread_.joinable()) thread_.join();
}

void Proxy::work() {
  become_library_thread("theseus-proxy");
  std::unique_lock lock(mutex_);
  bool shut_down = false;
  for (;;) {
    changed_.wait(lock, [&] { return stopping_ || task_ != nullptr || (status_.ok() ? busy_ : !shut_down); });
    run_task(lock);
    if (!status_.ok() && !std::exchange(shut_down, true)) links_->shut_down();
    interrupted_.store(stopping_, std::memory_order_relaxed);
    if (stopping_) return;
    if (!busy_ || !status_.ok()) continue;
    lock.unlock();
    Result<bool> settled_now = pump();
    lock.lock();
    // Announcements come under the lock.
    if (settled_now.ok() && *settled_now && settled()) busy_ = false;
    if (!settled_now.ok() && status_.ok()) {
      status_ = settled_now.status();
      lock.unlock();
      on_failure_(settled_now.status());
      lock.lock();
    }
    changed_.notify_all();
  }
}

bool Proxy::settled() const {
  return std::all_of(ends_.begin(), ends_.end(), [](const auto& end) { return end->settled(); });
}

Result<bool> Proxy::advance_ends() {
  bool moved = false;
  follow_urgency();
  for (const auto& end : ends_) {
    Result<bool> advanced = end->advance();
    if (!advanced.ok()) return advanced;
    moved |= *advanced;
  }
  return moved;
}

Status Proxy::handle_departures() {
  if (departures_ == nullptr || departures_->count() == 0) return {};
  for (const auto& end : ends_) {
    Awaited awaited;
    end->list_awaited(awaited);
    if (&end == &ends_.front()) links_->list_pending(awaited.ranks);
    for (const int rank : awaited.ranks) {
      if (departures_->find(rank).has_value()) stuck_on_.store(rank, std::memory_order_release);
    }
    if (awaited.messages.empty() || !links_->exhausted(*awaited.messages.front())) continue;
    marked_.store(awaited.messages.front()->peer(), std::memory_order_release);
    THESEUS_TRY(end->post_end_marker());
  }
  return {};
}

Result<bool> Proxy::pump() {
  int polls = 0;
  uint64_t since = 0;
  while (!interrupted_.load(std::memory_order_relaxed)) {
    Result<bool> moved = advance_ends();
    if (!moved.ok()) return moved;
    THESEUS_TRY(links_->progress());
    if (*moved) {
      polls = 0;
      continue;
    }
    const bool pending = links_->pending() || links_->delivering_registered();
    backlogged_.store(pending, std::memory_order_relaxed);
    if (!pending) quiet_passes_.fetch_add(1, std::memory_order_release);
    if (settled() && !pending) {
      // A kernel that has lent a buffer still waits for the slots that progress() has just freed.
      moved = advance_ends();
      if (!moved.ok()) return moved;
      if (*moved) continue;
      if (!context_.buffers.empty()) THESEUS_TRY(handle_departures());
      THESEUS_TRY(links_->flush(Deadline::never()));  // nothing to wait for: lends them to the watch
      return true;
    }
    if (++polls < kSpinPolls) {
      sched_yield();
      continue;
    }
    THESEUS_TRY(handle_departures());
    const uint64_t now = now_ns();
    if (polls == kSpinPolls) since = now;
    const bool spins = !context_.driver.emulated() && settings::spin() > 0 && now - since < kLongestSpinNs;
    if (spins) sched_yield();
    links_->wait(spins ? 0 : static_cast<long>(std::clamp(now - since, kMinProxySleepNs, kMaxProxySleepNs)));
  }
  return false;
}

}  // namespace theseus
