// When the receiving end of a TCP connection acknowledges.
//
// No data flows back that could carry an acknowledgement, so the kernel sends a packet for each short message, which
// costs a fifth of a small call. While such messages come quickly, one acknowledgement covers several. The sender's
// congestion window may be waiting for it, so it also goes out as soon as the receiver waits.
#pragma once

#include <cstdint>

#include "base/clock.h"

namespace theseus {

class Acknowledgements {
 public:
  explicit Acknowledgements(int fd, uint64_t (*clock)() = now_ns) : fd_(fd), clock_(clock) {}

  // The sender may wait for the acknowledgement of a long message before it returns the caller's memory.
  void on_read(bool of_long_message);
  void on_empty_read();
  // Whether some have been held back since the last was sent.
  bool held() const { return held_; }
  // Also those that the kernel delays by itself, for 40 ms, while data lies unread.
  void send();

 private:
  int fd_;
  uint64_t (*clock_)();
  bool delaying_ = false;
  bool held_ = false;
  int short_reads_ = 0;  // of this batch
  int empty_reads_ = 0;  // in a row
  uint64_t batch_began_ns_ = 0;
};

}  // namespace theseus
