// Progress between requests. When a request ends, bytes may be unacknowledged and may need another rail although the
// program does not call the library. Later still, a connection may end, or a peer may resend what has arrived already.
//
// A MultiRail belongs to the thread that holds its communicator's lock. At the end of a request that thread lends it to
// the process's watch thread, and reclaims it before it next touches it.
#pragma once

#include <atomic>
#include <functional>
#include <optional>

#include "base/clock.h"
#include "bootstrap/event_loop.h"

namespace theseus {

class BackgroundProgress {
 public:
  // Delivering: it also holds messages that a peer still needs, and that would be lost with it.
  enum class Work { None, Some, Delivering };
  // `progress` runs on another thread while this is lent, and returns what is left. `watch` runs on the watch thread
  // once a second, even if nothing is left. `communicator`: any address that identifies it.
  BackgroundProgress(std::function<Work()> progress, std::function<void()> watch, const void* communicator);
  // Returns when the watch thread no longer runs it.
  ~BackgroundProgress();
  BackgroundProgress(const BackgroundProgress&) = delete;
  BackgroundProgress& operator=(const BackgroundProgress&) = delete;

  // The owner calls this before it touches anything that these two do.
  void reclaim() {
    if (lent_) [[unlikely]]
      take_back();
  }
  void lend(EventLoop& loop);
  bool is_lent() const { return lent_; }

  // Before a rank leaves: drives what the communicator has lent until nothing is Delivering.
  static Status deliver(const void* communicator, const Deadline& deadline);

 private:
  enum State : int { kOwned, kLent, kSettled, kBorrowed };
  void take_back();
  static void start_timer(EventLoop& loop);
  static void start_watching(EventLoop& loop);
  static Work progress_all();
  // What is left; nothing if none is lent.
  static std::optional<Work> watch_all();
  // Under the registry's lock. Null: of all communicators.
  static Work progress_lent(const void* communicator);

  const std::function<Work()> progress_;
  const std::function<void()> watch_;
  const void* const communicator_;
  bool lent_ = false;  // the owner's view
  std::atomic<int> state_{kOwned};
};

}  // namespace theseus
