// When the receiving end of a TCP connection acknowledges.
//
// No data flows back that could carry an acknowledgement, so the kernel sends a packet for each short message, which
// costs a fifth of a small call. While such messages come quickly, it is told to delay them. It then sends one for two.
#pragma once

#include <cstdint>

#include "base/clock.h"

namespace theseus {

class Acknowledgements {
 public:
  explicit Acknowledgements(int fd, uint64_t (*clock)() = now_ns) : fd_(fd), clock_(clock) {}

  // The sender may wait for the acknowledgement of a long message before it returns the caller's memory.
  void on_read(bool of_long_message);
  // Whether something has been read whose acknowledgement may be delayed.
  bool held() const { return held_; }
  // Acknowledges what has been read, and unread data of more than a segment, which the kernel may leave for 40 ms.
  void send();

 private:
  int fd_;
  uint64_t (*clock_)();
  bool delaying_ = false;
  bool held_ = false;
  int short_reads_ = 0;  // of this batch
  uint64_t batch_began_ns_ = 0;
};

}  // namespace theseus
