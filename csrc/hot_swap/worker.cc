#include "hot_swap/worker.h"

#include <thread>

#include "base/os/per_process.h"
#include "base/os/thread.h"

namespace theseus {

Worker& Worker::preparer() {
  return per_process([] { return new Worker; });
}

void Worker::post(std::function<void()> function) {
  {
    const std::lock_guard lock(mutex_);
    queue_.push_back(std::move(function));
    if (!started_) {
      started_ = true;
      std::thread([this] { main(); }).detach();
    }
  }
  posted_.notify_one();
}

void Worker::main() {
  become_library_thread("theseus-adapt");
  for (;;) {
    std::function<void()> next;
    {
      std::unique_lock lock(mutex_);
      posted_.wait(lock, [this] { return !queue_.empty(); });
      next = std::move(queue_.front());
      queue_.pop_front();
    }
    next();
  }
}

}  // namespace theseus
