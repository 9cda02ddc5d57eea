// An uneven all-to-all with relays (relay_planner.h), as groups of sends and receives on GPUs.
//
// Each lane is cut into equal rounds. Group n brings round n to the sending gateways, carries round n - 1 across the
// network, and delivers round n - 2, so NVLink and the NICs work at the same time. A gateway's scratch memory has two
// slots for each direction.
#pragma once

#include <cstdint>
#include <vector>

#include "select/balance/count_tally.h"
#include "select/balance/relay_planner.h"

namespace theseus {

struct RelayTransfer {
  static constexpr int kScratch = -1;

  bool sends = false;
  int peer = 0;
  int message = kScratch;  // else the rank that the caller's message is for, or from
  uint64_t offset = 0;
  uint64_t bytes = 0;
};

// The topology in which each rank has one NIC: the slowest of those that NCCL gives it.
Topology as_nccl_uses(const Topology& topology, const NicHealth& health);
// Whether relays are predicted to save more than the vote costs. `nic_rate`: bytes per second; 0: unknown.
bool gains_from_relays(const RelayLoad& load, uint64_t nic_rate);
// 0: the scratch memory is too small.
size_t relay_rounds(const RelayLoad& load, uint64_t scratch_bytes, uint64_t nic_rate);

class RelayProgram {
 public:
  RelayProgram(const RelayPlanner& planner, int rank, const AgreedCounts& counts, size_t rounds);

  size_t groups() const { return rounds_ + 2; }
  // Both ends of a pair list their transfers in the same order.
  std::vector<RelayTransfer> group(size_t number) const;

 private:
  enum class Stage : uint8_t { Gather, Cross, Deliver };
  void add_stage(Stage stage, size_t round, std::vector<RelayTransfer>& group) const;
  void add_piece(Stage stage, const RelayLane& lane, const LaneSegment& piece, uint64_t in_scratch,
                 std::vector<RelayTransfer>& group) const;

  const int rank_;
  const size_t rounds_;
  const uint64_t slot_bytes_;
  const std::vector<RelayLane> lanes_;
  std::vector<RelayTransfer> direct_;  // what no lane carries
};

}  // namespace theseus
