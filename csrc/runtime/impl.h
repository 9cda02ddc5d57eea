// The parts that a Communicator is made of, and their lifetimes. Each part has one job and knows only parts that are
// declared before it. Private to csrc/runtime.
#pragma once

#include <memory>

#include "engines/device_driver.h"
#include "runtime/call_queue.h"
#include "runtime/child_ids.h"
#include "runtime/communicator.h"
#include "runtime/request_runner.h"

namespace theseus {

struct Communicator::Impl {
  Impl(Communicator& owner, const CommConfig& config) : self(owner), config(config) {}
  // Stops what other threads do with the parts, before the first one is destroyed.
  ~Impl() {
    real_nccl = nullptr;  // the executor waits for NCCL's kernels too
    if (executor != nullptr) executor->stop();
    telemetry.stop();
    context.close();
    control.close();
  }
  Impl(const Impl&) = delete;
  Impl& operator=(const Impl&) = delete;

  static Impl& of(Communicator& communicator) { return *communicator.impl_; }
  // A split learns them only when it joins.
  void set_ranks(int ranks, int rank) {
    self.ranks_ = team.ranks = ranks;
    self.rank_ = team.rank = rank;
  }
  CommParts parts() { return {team, state, control, departed, waiter, telemetry}; }
  RealComm::Place nccl_place() const {
    return {team.ranks, team.rank, config.device, config.nccl_config, config.blocking};
  }
  // For threads that may run beside the join: null until it has succeeded.
  Executor* joined_executor() const { return state.phase() == Phase::Joining ? nullptr : executor.get(); }
  RealComm* joined_nccl() const { return state.phase() == Phase::Joining ? nullptr : real_nccl.get(); }

  // --- The companion (routing.h). Both are collective.
  Status join_host_companion(const Deadline& deadline);
  // Joins it at the first call: now, at the end of the open group, or in the background if it does not block.
  Result<Impl*> gpu_companion(int device);
  // This communicator, or its GPU companion.
  Impl& gpu_side();

  Communicator& self;
  const CommConfig& config;
  Team team;
  CommState state;
  RankControl control{team, state};
  DepartedRanks departed{team, control};
  Waiter waiter{team, control, departed, state.calls()};
  Telemetry telemetry;
  ReduceOps ops;
  CallPriority priority{config.name};
  ChildIds children;
  ContextSync context{parts()};
  std::unique_ptr<PlanStore> plans;  // the join makes these three
  std::unique_ptr<Executor> executor;
  std::unique_ptr<PlanSelector> selector;
  std::unique_ptr<RealComm> real_nccl;     // null unless the team's library includes it
  std::unique_ptr<RealComm> derived_nccl;  // of a child, until its join takes it
  CallChecker checker{team, ops, config.blocking, config.host_memory};
  RequestRunner runner{parts(), checker, context, priority};
  CallQueue queue{team, state, control};

  const bool follows_buffers = !config.host_memory && config.gpu_use != GpuUse::Companion && theseus::follows_buffers();
  std::atomic<Communicator*> companion{nullptr};
  std::atomic<bool> last_on_gpu{false};  // where the last call with data went
  // Repeats for a later companion what the caller has set on this communicator.
  std::vector<std::function<Status(Impl&)>> companion_setup;
  std::mutex companion_mutex;  // guards that list, and the creation of the companion

 private:
  Communicator* new_companion(CommConfig companion_config);
};

}  // namespace theseus
