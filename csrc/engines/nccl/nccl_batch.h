// Consecutive calls of one communicator that go to the real NCCL. Where this library's kernels serve the communicator
// too, the executor orders the batch between them like a launch of its own, on whichever streams they are. So all ranks
// run the kernels of both libraries in call order, one at a time, and neither can wait for the other.
#pragma once

#include <span>
#include <vector>

#include "engines/engine.h"
#include "engines/nccl/real_comm.h"
#include "ranks/calls/arguments.h"

namespace theseus {

class NcclBatch {
 public:
  // The arguments outlive the batch, which lives under the communicator's lock.
  NcclBatch(RealComm& comm, Executor& executor, const CommParts& parts)
      : comm_(comm), executor_(executor), parts_(parts) {}

  // `request`: what the runner has made of the collective.
  void add(const CheckedCollective& collective, const Request& request);
  void add(const PointToPointCall& call);
  void add(const CheckedAllToAllV& call);
  // Whether the tuner waits for the duration of its one call.
  bool timed() const { return !records_.empty() && records_.front().timed; }

  // Queues the batches, each of another communicator or rank, in one group of the real NCCL. An error of `check`
  // ends the wait for a non-blocking communicator.
  using Check = std::function<Status()>;
  static Status run(std::span<NcclBatch* const> batches, const Check& check = {});

 private:
  static Status run_in_context(std::span<NcclBatch* const> batches, const Check& check);
  void add_call(const nccl::Call& call, const ResolvedOp& op);
  Status begin();
  Status submit();
  Status finish(Status status, const Check& check);

  RealComm& comm_;
  Executor& executor_;
  const CommParts& parts_;
  std::vector<std::pair<nccl::Call, ResolvedOp>> calls_;
  std::vector<CallRecord> records_;
  std::vector<void*> streams_;  // each once
};

}  // namespace theseus
