#include "process_group/callbacks.h"

#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <ctime>
#include <filesystem>
#include <fstream>
#include <thread>

#include "base/os/interrupt.h"
#include "base/os/thread.h"

namespace theseus::pg {
namespace {

// Not null on threads that run callbacks; see Callbacks::nesting().
thread_local const std::shared_ptr<void>* own_nesting = nullptr;

}  // namespace

class Callbacks::Runner {
 public:
  Runner() {
    pthread_getcpuclockid(pthread_self(), &clock_);
    own_nesting = &nesting_;
  }
  ~Runner() { own_nesting = nullptr; }
  Runner(const Runner&) = delete;
  Runner& operator=(const Runner&) = delete;

  // Whether the thread waits on a futex and has not run since the last call. From any thread.
  bool stayed_blocked() {
    timespec used{};
    clock_gettime(clock_, &used);
    const timespec before = std::exchange(used_, used);
    if (before.tv_sec != used.tv_sec || before.tv_nsec != used.tv_nsec || nesting_.use_count() > 1) return false;
    std::ifstream file(system_call_);
    long number = -1;
    // If the system does not tell, assume it is blocked: overtaking is better than a deadlock.
    return !file.is_open() || (file >> number && number == SYS_futex);
  }

 private:
  static std::string own_folder() {
    std::error_code unknown;
    return "/proc/" + std::filesystem::read_symlink("/proc/thread-self", unknown).string();
  }

  const std::string system_call_ = own_folder() + "/syscall";
  const std::shared_ptr<void> nesting_ = std::make_shared<char>();
  clockid_t clock_{};
  timespec used_{};
};

bool Callbacks::inside() { return own_nesting != nullptr; }

std::shared_ptr<void> Callbacks::nesting() { return inside() ? *own_nesting : nullptr; }

void Callbacks::run_later(std::function<void()> callback, bool nested) {
  const std::lock_guard lock(mutex_);
  ++unfinished_;
  queue_.push_back({std::move(callback), nested});
  add_thread_if_needed();
  changed_.notify_all();
}

// While anything is queued, one thread is free to start it.
void Callbacks::add_thread_if_needed() {
  if (queue_.empty() || threads_ > running_.size()) return;
  ++threads_;
  std::thread([self = shared_from_this()] { self->serve(); }).detach();
}

std::deque<Callbacks::Item>::iterator Callbacks::next_runnable() {
  if (queue_.empty() || running_.empty()) return queue_.begin();
  const auto nested = std::ranges::find_if(queue_, &Item::nested);
  if (nested != queue_.end() || !next_sample_.expired()) return nested;
  next_sample_ = Deadline::after(kBlockedSeconds);
  // Every runner is sampled, so that each has a sample for the next check.
  const auto blocked = static_cast<size_t>(std::ranges::count_if(running_, &Runner::stayed_blocked));
  return blocked == running_.size() ? queue_.begin() : queue_.end();
}

void Callbacks::serve() {
  become_library_thread("theseus-future");
  Runner self;
  std::unique_lock lock(mutex_);
  while (!closed_ || !queue_.empty()) {
    const auto item = next_runnable();
    if (item == queue_.end()) {
      if (queue_.empty()) {
        changed_.wait(lock);
      } else {
        changed_.wait_for(lock, std::chrono::duration<double>(next_sample_.remaining()));
      }
      continue;
    }
    std::function<void()> callback = std::move(item->callback);
    queue_.erase(item);
    running_.push_back(&self);
    add_thread_if_needed();
    lock.unlock();
    callback();
    callback = nullptr;
    lock.lock();
    std::erase(running_, &self);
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
    changed_.wait_for(lock, std::chrono::duration<double>(std::min(deadline.remaining(), kInterruptPollMs * 1e-3)));
    lock.unlock();
    if (poll_interrupt()) return;
    lock.lock();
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
