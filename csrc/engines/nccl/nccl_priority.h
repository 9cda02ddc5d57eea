// Hermod's priorities for the calls that the real NCCL runs.
//
// With this library's net plugin, each call has its own (ranks/priority/running_call.h). NCCL's verbs transport takes
// one class when a communicator is created, which is then that of the coflow type that it is bound to.
#pragma once

#include <memory>
#include <optional>

#include "engines/nccl/real_comm.h"
#include "engines/request.h"
#include "ranks/comm_config.h"
#include "ranks/priority/running_call.h"
#include "ranks/team.h"

namespace theseus {

// Of one communicator, under its lock.
class NcclPriority {
 public:
  // Both outlive this object.
  NcclPriority(const Team& team, const CommConfig& config) : team_(team), config_(config) {}

  // Returns `place` with the trafficClass that the real NCCL's communicator needs. `bound`: its coflow type so far.
  RealComm::Place with_class(RealComm::Place place, CoflowType bound);
  // Before that, for a communicator that will send over the connections of its parent.
  void share_with(const NcclPriority& parent) { name_ = parent.name_; }
  // Before the call is passed to NCCL. A failure costs only the priority, and gives a warning.
  void announce(const CoflowTag& tag, const CheckedCall& call);

 private:
  Status open_byte(int name);
  Status write_code(uint8_t code, cuda::Stream stream);

  const Team& team_;
  const CommConfig& config_;
  int device_ = -1;
  CoflowType classed_as_ = CoflowType::None;  // for NCCL's verbs transport
  std::optional<int> name_;                   // for the plugin
  std::shared_ptr<RunningCall> running_;
  void* byte_on_device_ = nullptr;  // null: the plugin is told nothing
};

}  // namespace theseus
