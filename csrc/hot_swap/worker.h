// A per-process thread for work that must block neither requests nor the watch thread, such as compiling.
#pragma once

#include <condition_variable>
#include <deque>
#include <functional>
#include <mutex>

namespace theseus {

class Worker {
 public:
  // Prepares plans.
  static Worker& preparer();

  // Functions run in order. No caller waits for one, so it must own what it uses (shared_ptr).
  void post(std::function<void()> function);

 private:
  void main();

  std::mutex mutex_;
  std::condition_variable posted_;
  std::deque<std::function<void()>> queue_;
  bool started_ = false;
};

}  // namespace theseus
