// Maps keys to traffic classes: switches distinguish up to eight, and a job has thousands of keys.
//
// What matters is the order among coflows that can be in flight together. Classes never turn that order round; where
// there are too few, some pairs share one, and then share links as equals. Pairs are kept apart in this order:
//   1. data-parallel traffic from all that holds up a computation: it is the largest, and can wait the longest;
//   2. micro-batches from each other;
//   3. data-parallel traffic of different layers, once no two micro-batches share.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "priority/coflow.h"

namespace theseus {

// The part of a training job's layout that decides which coflows are in flight together.
struct PipelineShape {
  int micro_batches = 1;  // in an iteration
  int layers = 1;         // over all stages
  // Micro-batches that a stage has begun and not ended, at most. With 1F1B: the number of stages.
  int in_flight = 1;

  friend bool operator==(const PipelineShape&, const PipelineShape&) = default;
};

// Whether the traffic of one stage can hold both at once, with 1F1B and an optimizer step between iterations:
//  - micro-batches of one iteration whose numbers differ by less than `in_flight`;
//  - inside a micro-batch, where one step waits for the one before, only parameters that are gathered ahead;
//  - data-parallel traffic: that of all layers; with the last `in_flight` micro-batches of its iteration; and with
//    micro-batch 0 of the next one, in layers below its own, since its own layer cannot start without it.
// Where links carry several stages, data-parallel traffic of a late stage also meets later micro-batches of the next
// iteration. Its key comes first there, its class last: each iteration comes after the one before, so an order that
// held there, too, would need a new class for each.
bool in_flight_together(const CoflowTag& a, const CoflowTag& b, const PipelineShape& shape);

class CoflowClasses {
 public:
  // `most`: how many classes there may be, from 1 on. Numbers of the shape below 1 count as 1.
  CoflowClasses(const PipelineShape& shape, int most);

  int count() const { return gating_ + data_; }
  // From 0, the first to go, to count() - 1. The same in every iteration.
  int of(uint64_t key) const;

  // Members that share a class though they can be in flight together: pairs of micro-batches, and of layers whose
  // data-parallel traffic shares. Lower ones first; at most `limit` of each.
  std::vector<std::pair<int, int>> shared_micro_batches(size_t limit) const;
  std::vector<std::pair<int, int>> shared_layers(size_t limit) const;
  // One class for everything.
  bool all_shared() const { return data_ == 0; }

 private:
  PipelineShape shape_;
  int gating_;  // classes of what holds up a computation
  int data_;    // classes of data-parallel traffic, behind them; 0: it shares the only one
};

}  // namespace theseus
