#include "runtime/group.h"

#include <algorithm>
#include <map>
#include <set>
#include <variant>

#include "engines/set/group_run.h"
#include "runtime/impl.h"

namespace theseus {
namespace {

struct GroupedCall {
  Communicator::Impl* impl;
  std::variant<CheckedCollective, PointToPointCall> call;
  CoflowTag coflow;    // of the thread, at the call
  bool empty = false;  // see GroupMember

  CheckedCall checked() const {
    return std::visit([](const auto& each) { return CheckedCall(&each); }, call);
  }
};

struct Group {
  std::vector<Join> joins;
  std::vector<GroupedCall> calls;
  Status error;
  bool has_detached = false;
};

thread_local Group open_group;
constinit thread_local int open_depth = 0;  // apart, so that reading it needs no check for initialisation

template <class Call>
Status add_call(Communicator::Impl& impl, const Call& call) {
  open_group.calls.push_back({&impl, call, priorities_in_use() ? impl.priority.tag_of_call() : CoflowTag{}});
  return {};
}

// Runs the calls that belong to `communicators`. These are sorted by address, so that threads with overlapping groups
// take the locks in the same order.
Status run_calls(const std::vector<GroupedCall>& calls, const std::vector<Communicator::Impl*>& communicators) {
  std::vector<std::unique_lock<OwnedMutex>> locks;
  for (Communicator::Impl* impl : communicators) {
    locks.emplace_back(impl->queue.running());
    THESEUS_TRY(impl->state.usable());
  }
  std::vector<GroupMember> members;
  members.reserve(calls.size());
  for (const GroupedCall& call : calls) {
    if (!std::ranges::binary_search(communicators, call.impl)) continue;
    members.push_back({&call.impl->engines, call.checked(), call.coflow, call.empty});
    std::visit([&call](const auto& each) { call.impl->memory_kinds.add(each); }, call.call);
  }
  Status outcome = run_together(std::move(members));
  for (Communicator::Impl* impl : communicators) outcome = impl->memory_kinds.ended(std::move(outcome));
  return outcome;
}

// Kernels must be launched in one order on all ranks, so the communicators on GPUs run their calls together.
void submit_calls(const std::vector<GroupedCall>& calls, const std::vector<Communicator::Impl*>& communicators) {
  if (communicators.empty()) return;
  // By their queues, because a communicator that was aborted meanwhile is gone.
  std::map<CallQueue*, Communicator::Impl*> owners;
  for (Communicator::Impl* impl : communicators) owners.emplace(&impl->queue, impl);
  const auto run = [calls, owners](const std::set<CallQueue*>& queues) {
    std::vector<Communicator::Impl*> own;
    own.reserve(queues.size());
    for (CallQueue* queue : queues) own.push_back(owners.at(queue));
    std::ranges::sort(own);
    return run_calls(calls, own);
  };
  std::vector<CallQueue*> on_gpus;
  for (Communicator::Impl* impl : communicators) {
    const bool launches = std::ranges::any_of(calls, [impl](const GroupedCall& each) {
      return each.impl == impl && impl->engines.may_launch(is_on_gpu(each.checked()));
    });
    launches ? on_gpus.push_back(&impl->queue) : CallQueue::submit_jointly({&impl->queue}, run);
  }
  CallQueue::submit_jointly(on_gpus, run);
}

Status run_group(const Group& group) {
  THESEUS_TRY(run_joins(group.joins));
  std::vector<Communicator::Impl*> blocking;
  std::vector<Communicator::Impl*> non_blocking;
  for (const GroupedCall& call : group.calls) {
    auto& kind = call.impl->config.blocking ? blocking : non_blocking;
    if (std::find(kind.begin(), kind.end(), call.impl) == kind.end()) kind.push_back(call.impl);
  }
  submit_calls(group.calls, non_blocking);
  std::sort(blocking.begin(), blocking.end());
  for (Communicator::Impl* impl : blocking) THESEUS_TRY(impl->queue.drain());
  THESEUS_TRY(run_calls(group.calls, blocking));
  return non_blocking.empty() && !group.has_detached ? Status() : in_progress_status();
}

Status simulate_group(const Group& group, void* info) {
  THESEUS_TRY(run_joins(group.joins));
  std::set<Communicator::Impl*> communicators;  // in the order of run_calls()
  for (const GroupedCall& call : group.calls) communicators.insert(call.impl);
  for (Communicator::Impl* impl : communicators) THESEUS_TRY(impl->queue.drain());
  std::vector<std::unique_lock<OwnedMutex>> locks;
  for (Communicator::Impl* impl : communicators) {
    locks.emplace_back(impl->queue.running());
    THESEUS_TRY(impl->state.usable());
  }
  std::vector<NcclBatch> batches;
  for (const GroupedCall& call : group.calls) {
    if (call.empty) continue;
    batches.emplace_back(*call.impl->engines.nccl()).add({.engine = EngineKind::Nccl, .call = call.checked()});
  }
  return batches.empty() ? Status() : NcclBatch::simulate(batches, info);
}

template <class Finish>
Status end_open_group(Finish finish) {
  if (open_depth == 0) return Status::usage("ncclGroupEnd without ncclGroupStart");
  if (--open_depth > 0) return {};
  const Group group = std::exchange(open_group, {});
  return group.error.ok() ? finish(group) : group.error;
}

}  // namespace

Status group_add(Communicator::Impl& impl, const CheckedCollective& call) { return add_call(impl, call); }

Status group_add(Communicator::Impl& impl, const PointToPointCall& call) { return add_call(impl, call); }

void group_add_empty(Communicator::Impl& impl, PointToPointCall call) {
  call.on_gpu = true;
  (void)add_call(impl, call);
  open_group.calls.back().empty = true;
}

Status group_add(Communicator::Impl& /*impl*/, const CheckedAllToAllV& /*call*/) {
  return group_error(Status::usage("all-to-all with uneven splits cannot be part of a group"));
}

Status group_add(Communicator::Impl& /*impl*/, BarrierCall /*call*/) {
  return group_error(Status::usage("a barrier cannot be part of a group"));
}

void group_add(Join join) { open_group.joins.push_back(std::move(join)); }

void group_add_detached() { open_group.has_detached = true; }

Status group_error(Status status) {
  if (open_group.error.ok()) open_group.error = status;
  return status;
}

void group_start() { ++open_depth; }

int group_depth() { return open_depth; }

Status group_end() { return end_open_group(run_group); }

bool group_can_simulate() {
  return std::ranges::all_of(open_group.calls, [](const GroupedCall& call) {
    return call.impl->engines.nccl() != nullptr && call.impl->engines.may_launch(is_on_gpu(call.checked()));
  });
}

bool group_is_blocking() {
  return settings::comm_blocking() &&
         std::ranges::all_of(open_group.calls, [](const GroupedCall& call) { return call.impl->config.blocking; });
}

Status group_simulate_end(void* info) {
  return end_open_group([info](const Group& group) { return simulate_group(group, info); });
}

}  // namespace theseus
