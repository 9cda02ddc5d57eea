// Pinned host memory through which a detour reaches a GPU's memory, at one end of a connection.
//
// NCCL lets only a NIC near the GPU access its memory. Through a processor, the 128 bytes of a line of LL128 may arrive
// in any order, and the GPU takes the line as soon as it sees the flag at its end. So far NICs access only these slots,
// and a near NIC copies between them and the GPU, over a queue pair that is connected to itself. CUDA cannot make the
// copy, since it might queue behind the kernel that waits for it.
#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <memory>
#include <vector>

#include "net_plugin/pinned_buffer.h"
#include "net_plugin/rdma/memory.h"
#include "net_plugin/rdma/protocol.h"
#include "transport/verbs/queue_pair_set.h"

namespace theseus::nccl_net {

class Staging {
 public:
  // Blocks while the memory is registered. `to_gpu`: at the receiver.
  static Result<std::unique_ptr<Staging>> make(Registry& registry, const EndPorts& ports, bool to_gpu);
  Staging(std::unique_ptr<PinnedBuffer> memory, const EndPorts& ports, bool to_gpu);

  uint32_t slot_bytes() const { return slot_bytes_; }
  uint64_t address(uint32_t slot) const { return reinterpret_cast<uintptr_t>(data(slot)); }
  // Those with a registration.
  PathSet paths() const { return paths_; }
  const verbs::Registration& registration(size_t path) const { return *registrations_[path]; }

  // Whether a NIC has shown that it can copy.
  bool ready() const { return (pairs_.ready() & ~pairs_.troubled()) != 0; }
  // An error while all near NICs have failed.
  Status failure() const { return (ports_.near & ~pairs_.troubled()) == 0 ? why_not() : Status(); }
  // Begins a copy between the slot and `gpu_address`, which lies in `region`.
  void copy(uint32_t slot, uint64_t gpu_address, uint32_t bytes, const Region& region);
  SlotSet copying() const { return copying_; }
  bool is_copying(const Region& region) const;

  struct Finished {
    SlotSet slots = 0;
    PathSet unflushed = 0;  // the NICs that have written them, as a peer's writes would have been
  };
  // At least every 50 ms. Fails if no copy has worked for the time after which a connection gives up.
  Result<Finished> poll(uint64_t now);

 private:
  using Pair = verbs::QueuePairSet::Pair;
  struct Loopback {
    Pair* life = nullptr;
    std::shared_ptr<verbs::CompletionQueue> completions;
    std::shared_ptr<verbs::QueuePair> pair;
    SlotSet slots = 0;  // in flight
  };
  struct Copy {
    uint64_t gpu_address = 0;
    uint32_t bytes = 0;
    const Region* region = nullptr;
  };

  uint8_t* data(uint32_t slot) const { return memory_->data() + size_t{slot} * slot_bytes_; }
  void run_actions();
  Status open(Pair& life);
  void start_waiting();
  Status post(Loopback& loopback, uint32_t slot);
  Status take_completions(Loopback& loopback, Finished& finished);
  Status tick(uint64_t now);
  Status why_not() const;

  const std::unique_ptr<PinnedBuffer> memory_;
  const uint32_t slot_bytes_;
  const EndPorts ports_;
  const bool to_gpu_;
  std::vector<std::unique_ptr<verbs::Registration>> registrations_;  // by path
  PathSet paths_ = 0;
  verbs::QueuePairSet pairs_;
  std::map<uint32_t, Loopback> loopbacks_;
  std::array<Copy, kStagingSlots> copies_;
  SlotSet copying_ = 0;
  SlotSet waiting_ = 0;  // for a NIC
  uint64_t tick_at_ns_ = 0;
  uint64_t stuck_ns_ = 0;
};

}  // namespace theseus::nccl_net
