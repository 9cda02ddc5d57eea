// Holds a backend's incoming connections between the thread that puts them and accept(). Thread-safe.
#pragma once

#include <sys/eventfd.h>

#include <atomic>
#include <climits>
#include <map>
#include <mutex>
#include <tuple>
#include <utility>

#include "base/os/fd.h"
#include "bootstrap/process_server.h"
#include "transport/backend.h"

namespace theseus {

// `Connection`: movable, and empty when default-constructed.
template <class Connection>
class Inbox {
 public:
  void put(const Hello& hello, Connection connection) {
    const std::lock_guard lock(mutex_);
    const auto first = waiting_.lower_bound({hello.source, hello.rail, INT_MIN});
    const auto last = waiting_.upper_bound({hello.source, hello.rail, INT_MAX});
    if (static_cast<size_t>(std::distance(first, last)) >= kMaxUnclaimedChannels) {
      flooded_by_.store(hello.source, std::memory_order_release);
      return;
    }
    // A sender whose first attempt was cut connects again, and the newer connection replaces the older.
    std::swap(waiting_[{hello.source, hello.rail, hello.channel}], connection);
    arrivals_.fetch_add(1, std::memory_order_release);
    if (event_) eventfd_write(event_.get(), 1);
  }

  Connection take(int source, int rail, int channel) {
    const std::lock_guard lock(mutex_);
    auto node = waiting_.extract({source, rail, channel});
    return node.empty() ? Connection() : std::move(node.mapped());
  }

  // Readable after an arrival; -1 if no descriptor is left, which poll() ignores.
  int event() {
    const std::lock_guard lock(mutex_);
    if (!event_) event_ = Fd(eventfd(arrivals() == 0 ? 0 : 1, EFD_CLOEXEC | EFD_NONBLOCK));
    return event_.get();
  }

  void reset_event() {
    const std::lock_guard lock(mutex_);
    eventfd_t count = 0;
    if (event_) eventfd_read(event_.get(), &count);
  }

  uint64_t arrivals() const { return arrivals_.load(std::memory_order_acquire); }
  Status status() const {
    const int peer = flooded_by_.load(std::memory_order_acquire);
    return peer < 0 ? Status() : too_many_channels(peer);
  }

 private:
  std::atomic<uint64_t> arrivals_{0};
  std::atomic<int> flooded_by_{-1};
  std::mutex mutex_;  // guards what follows
  std::map<std::tuple<int, int, int>, Connection> waiting_;
  Fd event_;
};

}  // namespace theseus
