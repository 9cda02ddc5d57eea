// The selections of recent calls, so that a repeated call skips the checks, the policy and the walk of the resource
// tree.
#pragma once

#include <array>
#include <cstdint>

#include "ranks/calls/call.h"
#include "ranks/calls/reduce_ops.h"
#include "resource/tree.h"
#include "transport/port.h"

namespace theseus {

struct KnownPlan;

// Everything about a collective that does not depend on its buffers or its id.
struct Selection {
  const KnownPlan* plan = nullptr;
  PartPointers parts = {};    // valid as long as `trail`
  ResourceTree::Trail trail;  // where the walk ended
  size_t input_bytes = 0;     // of this rank's buffers
  size_t output_bytes = 0;
  bool try_shared = false;  // large enough for SharedExecution; equal on all ranks
  bool timed = false;       // the tuner gets its duration
  bool on_nccl = false;     // the real NCCL runs it, so there is no plan and no trail
  size_t padded_count = 0;  // see KnownPlan::padded_count
  ResolvedOp op;
  SignatureTag tag;  // complete except for the request id
};

// Direct-mapped: an entry stays until another call hashes to its line.
class SelectionCache {
 public:
  const Selection* find(const CollectiveCall& call) const {
    const Line& line = lines_[index_of(call)];
    return line.key == key_of(call) ? &line.selection : nullptr;
  }
  void insert(const CollectiveCall& call, const Selection& selection) {
    lines_[index_of(call)] = {key_of(call), selection};
  }
  void clear() {
    for (Line& line : lines_) line.key = {};
  }

 private:
  struct Key {
    size_t count = SIZE_MAX;
    int32_t root = 0;
    int32_t op = 0;
    int32_t plan = 0;
    Collective collective = Collective::AllReduce;
    DataType type = DataType::Int8;
    bool operator==(const Key&) const = default;
  };
  struct Line {
    Key key;
    Selection selection;
  };
  static Key key_of(const CollectiveCall& call) {
    return {call.count, call.root, call.op, call.plan, call.collective, call.type};
  }
  static size_t index_of(const CollectiveCall& call) {
    const uint64_t rest = uint64_t(uint32_t(call.root)) << 24 ^ uint64_t(uint32_t(call.op)) << 16 ^
                          uint64_t(call.collective) << 8 ^ uint64_t(call.type) ^ uint64_t(uint32_t(call.plan)) << 32;
    return ((call.count ^ rest << 20) * 0x9e3779b97f4a7c15ull) >> 58;
  }

  std::array<Line, 64> lines_;
};

}  // namespace theseus
