// How the thread blocks of one rank cooperate, as far as the schedule alone determines it: loops over the
// micro-batches, waits for each other, and sends that can share one copy. It does not depend on connections or buffers.
//
// A schedule that replaces another builds only the thread blocks that differ, and shares the rest.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "base/result.h"
#include "resource/builder.h"
#include "schedule/plan.h"

namespace theseus {

// A Dependency, ready to be compared to how many instructions TB `tb` has finished: over n micro-batches, its loop
// begins after before * n of them, each round of the loop is `width` long, and the instruction is number `place` of it.
struct Wait {
  uint32_t tb;
  uint32_t distance;
  uint32_t before;
  uint32_t width;
  uint32_t place;  // counts from 1
  bool operator==(const Wait&) const = default;
};

// One thread block. Immutable, so programs can share it.
struct BlockOrder {
  std::vector<uint32_t> loop_ends;    // by step: index in the block where its loop ends
  std::vector<int32_t> copies;        // by step; Send: index of the group of sends of the same data, or -1
  std::vector<uint32_t> wait_begins;  // by step, and one more
  std::vector<Wait> waits;            // of all steps
  bool operator==(const BlockOrder&) const = default;
  size_t bytes() const;
};

class Synchronisation {
 public:
  // For one rank's part. `share_slots`: see Program::build. A thread block that equals the one of `previous` with the
  // same number is shared. Groups of copies keep their numbers, so that one difference does not cause others.
  static std::shared_ptr<const Synchronisation> of(const Plan& plan, const RankPlan& part, bool share_slots,
                                                   const Synchronisation* previous = nullptr, Delta* delta = nullptr);

  const std::vector<std::shared_ptr<const BlockOrder>>& blocks() const { return blocks_; }
  int copy_groups() const { return copy_groups_; }  // greater than every group's number
  size_t bytes() const { return bytes_; }

 private:
  // A group of sends that carry the same data: those of one place.
  struct Group {
    Buffer buffer;
    int32_t index;
    int32_t number;
  };
  void number_groups(const RankPlan& part, const Synchronisation* previous);
  int32_t group_of(const Place& place) const;
  void fill(BlockOrder& order, const ThreadBlock& block, const std::vector<std::vector<uint32_t>>& loop_ends,
            size_t tb) const;

  std::vector<std::shared_ptr<const BlockOrder>> blocks_;
  std::vector<Group> groups_;  // by buffer and index
  int copy_groups_ = 0;
  size_t bytes_ = 0;
};

}  // namespace theseus
