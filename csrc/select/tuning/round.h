// One round of the tuner's trials: blocks of requests in a fixed order, and this rank's times for them.
//
// A block is timed as a whole. Where the variant changes, one request warms up first, since it meets the connections,
// caches and stragglers that another variant has left.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

namespace theseus {

class Round {
 public:
  Round() = default;
  // `order`: the entrant of each block, the champion first. `length`: a block's timed requests. `warm`: the entrant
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

  // `seconds`: 0 if the measurement failed. `weight`: the request's expected time over that of the study's size.
  void record(uint32_t block, double seconds, double weight);
  bool is_timed() const { return !empty() && requests_left_ == 0 && unrecorded_ == 0; }
  // Seconds a request, by block; 0: none.
  std::vector<float> times() const;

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
  };

  std::vector<Block> blocks_;
  size_t length_ = 1;
  size_t due_ = 0;
  size_t requests_left_ = 0;
  size_t unrecorded_ = 0;
};

}  // namespace theseus
