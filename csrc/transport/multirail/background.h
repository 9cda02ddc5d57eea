// Progress between requests. When a request ends, bytes may be unacknowledged and may need another rail although the
// program does not call the library.
//
// A MultiRail belongs to the thread that holds its communicator's lock. At the end of a request that thread lends it to
// the process's watch thread, and reclaims it before it next touches it.
#pragma once

#include <atomic>
#include <functional>

#include "bootstrap/event_loop.h"

namespace theseus {

class BackgroundProgress {
 public:
  // `progress` runs on the watch thread, and returns whether it needs to run again.
  explicit BackgroundProgress(std::function<bool()> progress);
  // Returns when the watch thread no longer runs it.
  ~BackgroundProgress();
  BackgroundProgress(const BackgroundProgress&) = delete;
  BackgroundProgress& operator=(const BackgroundProgress&) = delete;

  // The owner calls this before it touches anything that `progress` does.
  void reclaim() {
    if (lent_) [[unlikely]]
      take_back();
  }
  void lend(EventLoop& loop);

 private:
  enum State : int { kOwned, kLent, kSettled, kBorrowed };
  void take_back();
  static void start_timer(EventLoop& loop);
  static bool progress_all();

  const std::function<bool()> progress_;
  bool lent_ = false;  // the owner's view
  std::atomic<int> state_{kOwned};
};

}  // namespace theseus
