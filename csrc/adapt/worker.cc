#include "adapt/worker.h"

#include <thread>

#include "base/os/thread.h"

namespace theseus {

// Never destroyed: their threads outlive static destructors.
Worker& Worker::connector() {
  static Worker& worker = *new Worker;
  return worker;
}

Worker& Worker::preparer() {
  static Worker& worker = *new Worker;
  return worker;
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
