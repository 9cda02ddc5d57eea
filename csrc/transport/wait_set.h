// The descriptors and the earliest time that a sleeping thread waits for.
#pragma once

#include <poll.h>

#include <algorithm>
#include <cstdint>
#include <ctime>
#include <vector>

namespace theseus {

class WaitSet {
 public:
  static constexpr uint64_t kNever = UINT64_MAX;

  void clear() {
    descriptors_.clear();
    due_ns_ = kNever;
  }
  void readable(int fd) { descriptors_.push_back({fd, POLLIN, 0}); }
  void writable(int fd) { descriptors_.push_back({fd, POLLOUT, 0}); }
  void until(uint64_t time_ns) { due_ns_ = std::min(due_ns_, time_ns); }
  uint64_t due_ns() const { return due_ns_; }

  // Sleeps until a descriptor is ready, which makes it return true, or for `nanoseconds`, which may be kNever.
  bool poll(uint64_t nanoseconds) {
    const timespec timeout{static_cast<time_t>(nanoseconds / 1'000'000'000),
                           static_cast<long>(nanoseconds % 1'000'000'000)};
    return ppoll(descriptors_.data(), descriptors_.size(), nanoseconds == kNever ? nullptr : &timeout, nullptr) > 0;
  }

 private:
  std::vector<pollfd> descriptors_;
  uint64_t due_ns_ = kNever;
};

}  // namespace theseus
