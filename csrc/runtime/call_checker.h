// Checks a call in full, on the thread that makes it: its arguments, its reduction, its buffers and its plan.
#pragma once

#include <atomic>

#include "engines/host/host_engine.h"
#include "ranks/calls/arguments.h"

namespace theseus {

class CallChecker {
 public:
  // `blocking` and `host_memory`: see CommConfig.
  CallChecker(const Team& team, const ReduceOps& ops, bool blocking, bool host_memory)
      : team_(team), ops_(&ops), blocking_(blocking), host_buffers_(host_memory) {}

  // The communicator has joined. Until then buffers are checked as host memory, and no plan is loaded.
  void start(const Executor& executor, const PlanStore& plans) {
    plans_ = &plans;
    executor_.store(&executor, std::memory_order_release);
  }
  // For a companion, before its first call: it takes the handles of the communicator that it serves.
  void use_ops(const ReduceOps& ops) { ops_ = &ops; }
  const HostBufferCheck& host_buffers() const { return host_buffers_; }

  Result<CheckedCollective> check(const CollectiveCall& call) const;
  Result<CheckedAllToAllV> check(const AllToAllVCall& call) const;
  Result<PointToPointCall> check(const PointToPointCall& call) const;
  static Result<BarrierCall> check(BarrierCall call) { return call; }

 private:
  Status check_buffer(const char* name, const void* pointer, void* stream) const;
  Status check_stream(void* stream, bool on_gpu) const;

  const Team& team_;
  const ReduceOps* ops_;
  const bool blocking_;
  const HostBufferCheck host_buffers_;
  const PlanStore* plans_ = nullptr;
  std::atomic<const Executor*> executor_{nullptr};
};

}  // namespace theseus
