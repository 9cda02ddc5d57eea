// Runs a request directly on buffers that every rank of a host can access, without slots or a second copy.
//
// All ranks post the addresses of their buffers. They use this path only if every buffer is shared (mem_alloc, or one
// process) and mapped everywhere, which all decide alike from what was posted. Each rank then does its part of the work
// on the memory of all ranks, and returns when all have done theirs.
//
//   AllReduce        rank r folds shard r of all inputs, in rank order or as a tree, and stores it in all outputs
//   ReduceScatter    rank r folds block r of all inputs
//   AllGather, AllToAll, Broadcast   rank r reads its data from the owners (a Broadcast's root writes a part)
//
// This works in place and out of place, because no rank reads a location that another writes.
#pragma once

#include <array>
#include <cstdint>
#include <vector>

#include "base/result.h"
#include "ranks/calls/binding.h"
#include "schedule/topology.h"
#include "transport/shm/segment.h"

namespace theseus {

class SharedExecution {
 public:
  // All `ranks` are on this host. `same_process`: by rank, whether that rank's pointers are valid here.
  SharedExecution(Segment& segment, int rank, int ranks, std::vector<bool> same_process, FixedOrder order);

  // Whether to try this request, for which worth_sharing() holds. If the buffers have turned out to be private,
  // requests of the same signature back off exponentially, up to kMaxSkips. Every rank asks once per request and learns
  // the same from each try, so all get the same answer.
  bool due(const SignatureTag& tag);

  struct Call {
    Binding binding;
    Collective collective;
    int root = 0;
    size_t input_bytes = 0;  // of this rank
    size_t output_bytes = 0;
  };
  void start(const Call& call);
  Advance advance();
  // After Blocked: adds the ranks that it waits for.
  void list_awaited(Awaited& awaited) const;
  // After Done: false if the buffers are private, so the request must still run by its plan.
  bool served() const { return served_; }
  const Status& status() const { return status_; }

 private:
  enum class Stage { Posted, Mapped, Working };
  // The backoff for requests of one signature.
  struct Record {
    uint32_t base = 0;
    uint32_t skips = 0;  // after the next failed try
    uint32_t left = 0;   // until the next try
  };
  static constexpr size_t kRecords = 64;
  static constexpr uint32_t kMaxSkips = 32;
  struct Buffers {
    const uint8_t* input;
    uint8_t* output;
  };

  BufferBoard& board(int rank) const { return segment_.rank_page(rank).boards[exchange_ & 1]; }
  template <class Reached>
  bool all(Reached&& reached) const;
  bool reached_stage(const BufferBoard& board) const;
  bool withdrawn(int rank) const { return segment_.rank_page(rank).withdrawn.load() != 0; }
  bool any_withdrawn() const;
  void post();
  bool agrees(const BufferBoard& other);
  Advance give_up();
  bool all_shared() const;
  bool map_all();
  void work();
  void all_reduce();
  void reduce_block(size_t begin, size_t count, uint8_t* const* outputs, size_t outputs_count, size_t output_begin);
  void gather();
  void broadcast();
  void ring_all();

  Segment& segment_;
  int rank_;
  int ranks_;
  std::vector<bool> same_process_;
  FixedOrder order_;
  std::vector<Buffers> buffers_;
  Call call_;
  uint32_t exchange_ = 0;
  uint32_t recorded_[2] = {};  // by board: base of the signature that it announces
  Stage stage_ = Stage::Posted;
  bool served_ = false;
  std::array<Record, kRecords> records_;
  Record* record_ = nullptr;  // of the current request
  Status status_;
};

}  // namespace theseus
