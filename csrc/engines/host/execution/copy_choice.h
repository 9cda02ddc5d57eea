// Chooses how an AllGather or AllToAll inside one host copies its blocks, by timing the job's own requests. The fastest
// way differs between processors by a factor of two, and changes when a hypervisor moves the cores.
//
// Each kind of request begins a period with a few requests of each way. The ranks then write their times to their
// pages, and all read all of them one request later: a rank that has completed such a request knows that every other
// has begun it. So they choose alike, as they must, since the ways cut messages differently.
#pragma once

#include <array>
#include <cstdint>
#include <vector>

#include "engines/program/shape.h"
#include "transport/shm/segment.h"

namespace theseus {

enum class CopyWay : uint8_t {
  Fetch,    // the receiver reads a whole block from the sender's memory: one copy, in the kernel
  Slots,    // two copies, through shared memory
  Streamed  // the same, with stores to the output that bypass the caches
};

class CopyChoice {
 public:
  // Smaller blocks always go through slots.
  static constexpr size_t kSmallestBlock = 16 << 10;

  CopyChoice(Segment& segment, int rank) : segment_(segment), rank_(rank) {}

  struct Pick {
    CopyWay way;
    bool timed;  // record() must follow
  };
  // For every such request, with equal arguments on all ranks. `block_bytes`: what one rank sends to another.
  Pick next(Collective collective, size_t block_bytes, bool may_fetch);
  void record(uint64_t nanoseconds);

 private:
  struct Kind {
    size_t requests = 0;  // of this period
    CopyWay best = CopyWay::Slots;
    std::array<std::vector<uint64_t>, kCopyWays> nanoseconds;
  };

  CopyWay fastest(size_t kind, size_t first, size_t end) const;

  Segment& segment_;
  const int rank_;
  std::array<Kind, kCopyKinds> kinds_;
  size_t timed_kind_ = 0;
  size_t timed_way_ = 0;
  size_t timed_bytes_ = 1;
};

// `key.piece_bytes`: a slot.
Shape shape_for(CopyWay way, const Program& program, ShapeKey key);

}  // namespace theseus
