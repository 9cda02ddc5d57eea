// Consecutive calls of one communicator that go to the real NCCL. Where this library's kernels serve the communicator
// too, their engine orders the batch between them like a launch of its own, on whichever streams they are. So all ranks
// run the kernels of both libraries in call order, one at a time, and neither can wait for the other.
#pragma once

#include <span>
#include <vector>

#include "engines/nccl/nccl_engine.h"

namespace theseus {

class NcclBatch {
 public:
  // The batch lives under the communicator's lock.
  explicit NcclBatch(NcclEngine& engine) : engine_(engine), comm_(engine.comm()), parts_(engine.parts()) {}

  void add(const Request& request);
  // Whether the tuner waits for the duration of its one call.
  bool timed() const { return !records_.empty() && records_.front().timed; }

  // Queues the batches, each of another communicator or rank, in one group of the real NCCL. An error of `check`
  // ends the wait for a non-blocking communicator.
  using Check = std::function<Status()>;
  static Status run(std::span<NcclBatch* const> batches, const Check& check = {});
  // Ends that group with ncclGroupSimulateEnd instead, for blocking communicators. `info` is an ncclSimInfo_t.
  static Status simulate(std::span<NcclBatch> batches, void* info);

 private:
  static Status run_in_context(std::span<NcclBatch* const> batches, const Check& check);
  void add_call(const nccl::Call& call, const ResolvedOp& op);
  void add(const CheckedCollective& collective, const Request& request);
  void add(const PointToPointCall& call, const Request& request);
  void add(const CheckedAllToAllV& call, const Request& request);
  Status submit(const Check& check);
  Status finish(Status status, const Check& check);

  NcclEngine& engine_;
  RealComm& comm_;
  const CommParts& parts_;
  std::vector<RealComm::Submission> calls_;
  std::vector<CallRecord> records_;
  std::vector<void*> streams_;                  // each once
  std::shared_ptr<const RelayProgram> relays_;  // set: it runs `all_to_all_`, and the batch is the only one
  const CheckedAllToAllV* all_to_all_ = nullptr;
};

}  // namespace theseus
