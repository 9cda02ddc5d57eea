// Holds a backend's incoming connections between the thread that puts them and accept(). Thread-safe.
#pragma once

#include <sys/eventfd.h>

#include <atomic>
#include <climits>
#include <map>
#include <mutex>
#include <string>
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
  // A connection replaces a waiting one of the same generation, whose set-up was cut. Earlier generations are kept,
  // since they may hold messages that count as delivered.
  void put(const Hello& hello, Connection connection, uint64_t generation = 0) {
    const std::lock_guard lock(mutex_);
    const Key key{hello.source, hello.rail, hello.channel};
    if (const auto taken = taken_.find(key); taken != taken_.end() && generation < taken->second) return;
    const auto first = waiting_.lower_bound({hello.source, hello.rail, INT_MIN});
    const auto last = waiting_.upper_bound({hello.source, hello.rail, INT_MAX});
    if (static_cast<size_t>(std::distance(first, last)) >= kMaxUnclaimedChannels) {
      if (failure_.ok()) failure_ = too_many_channels(hello.source);
    } else if (waiting_[key].size() >= kMaxGenerations) {
      if (failure_.ok()) failure_ = too_many_generations(hello);
    } else {
      std::swap(waiting_[key][generation], connection);
      arrivals_.fetch_add(1, std::memory_order_release);
      if (event_) eventfd_write(event_.get(), 1);
    }
    failed_.store(!failure_.ok(), std::memory_order_release);
  }

  // Whether take() would return a connection that follows another.
  bool holds_reconnection(int source, int rail, int channel) const {
    const std::lock_guard lock(mutex_);
    const auto found = waiting_.find({source, rail, channel});
    return found != waiting_.end() && found->second.begin()->first > 0;
  }

  // The earliest generation. Still earlier ones are dropped from now on.
  Connection take(int source, int rail, int channel) {
    const std::lock_guard lock(mutex_);
    const auto found = waiting_.find({source, rail, channel});
    if (found == waiting_.end()) return Connection();
    auto node = found->second.extract(found->second.begin());
    if (node.key() > 0) taken_[found->first] = node.key();
    if (found->second.empty()) waiting_.erase(found);
    return std::move(node.mapped());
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
    if (!failed_.load(std::memory_order_acquire)) return {};
    const std::lock_guard lock(mutex_);
    return failure_;
  }

 private:
  using Key = std::tuple<int, int, int>;  // source, rail, channel
  static constexpr size_t kMaxGenerations = 256;

  static Status too_many_generations(const Hello& hello) {
    return Status::system("a connection from rank " + std::to_string(hello.source) + " on rail " +
                          std::to_string(hello.rail) + " broke more than " + std::to_string(kMaxGenerations) +
                          " times before this rank read from it: look for a firewall that resets connections");
  }

  std::atomic<uint64_t> arrivals_{0};
  std::atomic<bool> failed_{false};
  mutable std::mutex mutex_;                               // guards what follows
  std::map<Key, std::map<uint64_t, Connection>> waiting_;  // by generation
  std::map<Key, uint64_t> taken_;                          // the last generation
  Status failure_;
  Fd event_;
};

}  // namespace theseus
