#include "process_group/callbacks.h"

#include <algorithm>
#include <chrono>
#include <thread>

#include "base/thread.h"

namespace theseus::pg {
namespace {

thread_local bool runs_callbacks = false;

}  // namespace

bool Callbacks::inside() { return runs_callbacks; }

void Callbacks::run_later(std::function<void()> callback, bool nested) {
  const std::lock_guard lock(mutex_);
  ++unfinished_;
  queue_.push_back({std::move(callback), nested, Deadline::after(kStalledSeconds)});
  add_thread_if_needed();
  changed_.notify_all();
}

// While anything is queued, one thread is free to start it.
void Callbacks::add_thread_if_needed() {
  if (queue_.empty() || threads_ > running_) return;
  ++threads_;
  std::thread([self = shared_from_this()] { self->serve(); }).detach();
}

std::deque<Callbacks::Item>::iterator Callbacks::next_runnable() {
  if (queue_.empty() || running_ == 0 || queue_.front().stalled.expired()) return queue_.begin();
  return std::ranges::find_if(queue_, &Item::nested);
}

void Callbacks::serve() {
  become_library_thread("theseus-future");
  runs_callbacks = true;
  std::unique_lock lock(mutex_);
  while (!closed_ || !queue_.empty()) {
    const auto item = next_runnable();
    if (item == queue_.end()) {
      if (queue_.empty()) {
        changed_.wait(lock);
      } else {
        changed_.wait_for(lock, std::chrono::duration<double>(queue_.front().stalled.remaining()));
      }
      continue;
    }
    std::function<void()> callback = std::move(item->callback);
    queue_.erase(item);
    // The others have waited in order so far; only if this one stalls too does the next overtake it.
    if (!queue_.empty()) queue_.front().stalled = Deadline::after(kStalledSeconds);
    ++running_;
    add_thread_if_needed();
    lock.unlock();
    callback();
    callback = nullptr;
    lock.lock();
    --running_;
    --unfinished_;
    changed_.notify_all();
  }
  --threads_;
}

void Callbacks::drain(double seconds) {
  if (unfinished_ == 0 || inside()) return;
  const Deadline deadline = Deadline::after(seconds);
  std::unique_lock lock(mutex_);
  while (unfinished_ > 0 && !deadline.expired()) {
    changed_.wait_for(lock, std::chrono::duration<double>(std::min(deadline.remaining(), kStalledSeconds)));
  }
}

void Callbacks::close() {
  const std::lock_guard lock(mutex_);
  closed_ = true;
  changed_.notify_all();
}

void Callbacks::retire(std::shared_ptr<void> owner) {
  const std::lock_guard lock(mutex_);
  retired_.push_back(std::move(owner));
  any_retired_ = true;
}

void Callbacks::release_owners() {
  if (!any_retired_) return;
  std::vector<std::shared_ptr<void>> released;  // declared first, so that it is destroyed without the lock
  const std::lock_guard lock(mutex_);
  released.swap(retired_);
  any_retired_ = false;
}

}  // namespace theseus::pg
