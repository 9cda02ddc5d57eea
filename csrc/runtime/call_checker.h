// Checks a call in full, on the thread that makes it: its arguments, its reduction, its buffers and its plan.
#pragma once

#include "engines/host/host_engine.h"
#include "engines/set/engine_set.h"

namespace theseus {

class CallChecker {
 public:
  // Until the communicator has joined, buffers are checked as host memory, and no plan is loaded.
  CallChecker(const EngineSet& engines, const ReduceOps& ops, const CommConfig& config)
      : engines_(engines),
        team_(engines.team()),
        ops_(ops),
        blocking_(config.blocking),
        host_buffers_(config.host_memory) {}

  Result<CheckedCollective> check(const CollectiveCall& call) const;
  Result<CheckedAllToAllV> check(const AllToAllVCall& call) const;
  Result<PointToPointCall> check(const PointToPointCall& call) const;
  static Result<BarrierCall> check(BarrierCall call) { return call; }

 private:
  Status check_buffer(const char* name, const void* pointer, void* stream) const;
  Status check_stream(void* stream, bool on_gpu) const;

  const EngineSet& engines_;
  const Team& team_;
  const ReduceOps& ops_;
  const bool blocking_;
  const HostBufferCheck host_buffers_;
};

}  // namespace theseus
