// Which payloads a sender writes straight into the receiver's buffers. Pure.
//
// A payload is placed only by its first transmission, and only under an offer that came over a lane that still exists.
// Whatever is sent again goes to the ring. So once the receiver has the payload, or has destroyed its lanes, no write
// can reach the buffer.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <vector>

#include "transport/verbs/stream.h"

namespace theseus::verbs {

class Placements {
 public:
  // A payload waits until its offer, or a later one, has come.
  void expect_offers() { in_use_ = expected_ = true; }
  void add_offer(const Offer& offer);
  // The stream has taken the header of a message whose payload will have these positions.
  void add_payload(uint64_t sequence, const Range& range) {
    if (in_use_ && range.begin != range.end) undecided_.push_back({sequence, range});
  }

  struct Target {
    uint64_t bytes = 0;    // 0: nothing may be written yet
    uint64_t address = 0;  // 0: the ring
    uint32_t key = 0;
  };
  // Where the next write goes, which has at most `bytes` from `position` on.
  Target target_of(uint64_t position, uint64_t bytes);
  // Whether the payload at `position` waits for its offer.
  bool waits_at(uint64_t position) const;
  // The bytes below went another way than over a lane.
  void pass(uint64_t position);
  // The receiver has read the bytes below.
  void forget(uint64_t position);
  // The lanes are gone, and the stream goes on from `acknowledged`. Returns what was placed below that.
  std::vector<Range> reset(uint64_t acknowledged);

 private:
  struct Undecided {
    uint64_t sequence;
    Range range;
  };
  struct Placed {
    Range range;
    Offer offer;
  };

  bool waits(const Undecided& payload) const { return expected_ && payload.sequence >= offered_below_; }
  void decide(const Undecided& payload);

  bool in_use_ = false;  // the receiver makes offers
  bool expected_ = false;
  std::map<uint64_t, Offer> offers_;  // by sequence
  uint64_t offered_below_ = 0;
  std::deque<Undecided> undecided_;  // never sent
  std::deque<Placed> placed_;        // only the last may be incompletely sent
};

}  // namespace theseus::verbs
