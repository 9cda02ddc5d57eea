// One round of the tuner's trials: blocks of requests in a fixed order, and this rank's times for them.
//
// A block is timed as a whole. Where the variant changes, one request warms up first, since it meets the connections,
// caches and stragglers that another variant has left.
#pragma once

#include <cstddef>
#include <cstdint>
#include <limits>
#include <optional>
#include <span>
#include <vector>

#include "context/trial_times.h"

namespace theseus {

// A request as this rank has timed it.
struct TimedRequest {
  double seconds = 0;  // 0: the measurement failed
  double weight = 1;   // its expected time over that of the study's size
  double pause = 0;    // seconds since the end of the timed request before
};

class Round {
 public:
  Round() = default;
  // `order`: the entrant of each block. `length`: a block's timed requests. `warm`: the entrant
  // that ran last.
  Round(const std::vector<size_t>& order, size_t length, size_t warm);

  bool empty() const { return blocks_.empty(); }
  size_t size() const { return blocks_.size(); }
  size_t entrant_of(size_t block) const { return blocks_[block].entrant; }
  // Its blocks and warm-ups: the number of its requests where these are long.
  size_t cost() const;

  size_t requests_left() const { return requests_left_; }
  // These three need requests_left() > 0.
  size_t due_entrant() const { return blocks_[due_].entrant; }
  // Returns the block if the request is to be timed.
  std::optional<uint32_t> issue();
  void skip_block();

  void record(uint32_t block, const TimedRequest& request);
  // Skips the block that is due, and gives it a time that is known already.
  void fill_block(double seconds);
  bool is_timed() const { return !empty() && requests_left_ == 0 && unrecorded_ == 0; }
  // Seconds a request, by block; 0: none.
  RoundTimes times() const;

  // For a round that the champion begins.
  // The shorter time of the champion's two blocks that are nearest to `block`; 0: none. Disturbances only add time, so
  // a challenger does not gain from one that hits the champion, nor from a change of the machine's speed between them.
  double reference_for(size_t block, std::span<const float> agreed) const;

 private:
  struct Block {
    size_t entrant = 0;
    bool warms_up = false;
    size_t left = 0;  // requests
    double seconds = 0;
    double weight = 0;
    double after_pause = std::numeric_limits<double>::infinity();  // the least time of a request that followed one
  };

  std::vector<Block> blocks_;
  size_t length_ = 1;
  size_t due_ = 0;
  size_t requests_left_ = 0;
  size_t unrecorded_ = 0;
};

}  // namespace theseus
