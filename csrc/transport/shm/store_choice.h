// Chooses how a sender writes long messages into slots that the receiver has last read. Pure.
//
// Where the two cores share no cache, an ordinary store has to fetch each line back from the receiver's, and stores
// that bypass the caches are several times faster. Elsewhere they are slower, and a hypervisor may move the cores at
// any time. So the sender times both now and then. The receiver need not know.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>

namespace theseus {

class StoreChoice {
 public:
  // Shorter messages end in the processor's store buffers, whose time does not show.
  static constexpr size_t kSmallest = 16 << 10;

  struct Pick {
    bool streams;
    bool timed;  // record() must follow
  };
  Pick next() {
    const uint32_t trial = messages_++ % kPeriod - kFirstTrial;
    if (trial >= kTrials) return {streams_, false};
    if (trial == 0) least_.fill(UINT64_MAX);
    return {trial >= kTrials / 2, true};
  }
  bool streams() const { return streams_; }

  // Each way gets two messages in a row, as long and short ones may alternate. The lesser time counts, since an
  // interrupt only adds to one.
  void record(uint64_t nanoseconds, size_t bytes) {
    const uint32_t trial = (messages_ - 1) % kPeriod - kFirstTrial;
    uint64_t& least = least_[trial >= kTrials / 2 ? 1 : 0];
    least = std::min(least, (nanoseconds << 20) / bytes);
    // Streaming must win clearly, as the receiver then reads from memory.
    if (trial + 1 == kTrials) streams_ = 2 * least_[1] < least_[0];
  }

 private:
  // In messages. The first ones also pay for the slots' page faults.
  static constexpr uint32_t kPeriod = 512, kFirstTrial = 16, kTrials = 4;

  uint32_t messages_ = 0;
  std::array<uint64_t, 2> least_ = {};  // nanoseconds for a MiB: ordinary, streaming
  bool streams_ = false;
};

}  // namespace theseus
