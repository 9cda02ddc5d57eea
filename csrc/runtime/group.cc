#include "runtime/group.h"

#include <algorithm>
#include <map>
#include <ranges>
#include <span>
#include <tuple>
#include <variant>

#include "runtime/impl.h"

namespace theseus {
namespace {

struct GroupedCall {
  Communicator::Impl* impl;
  std::variant<CheckedCollective, PointToPointCall> call;
  CoflowTag coflow;  // of the thread, at the call
};

struct Group {
  std::vector<Join> joins;
  std::vector<GroupedCall> calls;
  Status error;
};

thread_local Group open_group;
constinit thread_local int open_depth = 0;  // apart, so that reading it needs no check for initialisation

template <class Call>
Status add_call(Communicator::Impl& impl, const Call& call) {
  open_group.calls.push_back({&impl, call, priorities_in_use() ? impl.priority.tag_of_call() : CoflowTag{}});
  return {};
}

// The calls of a group, as one batch per communicator. All batches advance together, because one thread may hold
// several ranks of a communicator. The caller holds the communicators' locks.
//
// With the real NCCL, a communicator has a batch for each run of calls that go to one library, and the batches run in
// stages. Each stage has one library, so that all ranks launch their kernels in the same order.
class GroupRun {
 public:
  // Batches keep the order of their first calls, as do the kernels that they launch on one stream.
  Status add(const GroupedCall& grouped) {
    const CommId& id = grouped.impl->team.id;
    if (std::ranges::find(communicators_, id) == communicators_.end()) communicators_.push_back(id);
    return std::visit([&](const auto& call) { return add(grouped, call); }, grouped.call);
  }

  Status run() {
    // Ranks list their sends and receives in different orders, so these follow the collectives.
    for (const GroupedCall* grouped : nccl_transfers_) {
      job_for(*grouped, Kind::Nccl).nccl->add(std::get<PointToPointCall>(grouped->call));
    }
    const bool staged = std::ranges::count(jobs_, Kind::Nccl, &Job::kind) > 0;
    if (staged) order_for_stages();
    THESEUS_TRY(check_streams());
    for (Job& job : jobs_ | std::views::filter(is_ours)) {
      if (priorities_in_use()) job.impl->runner.set_priority(job.coflow);
      THESEUS_TRY(job.impl->runner.start_group(*job.batch));
    }
    for (std::span<Job> left(jobs_); !left.empty(); left = left.subspan(stage_.size())) {
      stage_ = staged ? first_stage(left) : left;
      if (Status status = is_ours(stage_.front()) ? wait() : run_on_nccl(); !status.ok()) {
        give_up(status);
        return status;
      }
    }
    return flush_sends();
  }

 private:
  enum class Kind : uint8_t { Host, Kernels, Nccl };
  struct Job {
    Communicator::Impl* impl;
    Kind kind;
    size_t number;                 // among the jobs of its communicator and rank
    CoflowTag coflow;              // the most urgent one, since the caller waits for all calls of the group together
    std::unique_ptr<Batch> batch;  // either this or the next
    std::unique_ptr<NcclBatch> nccl;
    bool done = false;
  };
  static bool is_ours(const Job& job) { return job.kind != Kind::Nccl; }
  static Kind own_kind(const GroupedCall& grouped) {
    return grouped.impl->executor->synchronous() ? Kind::Host : Kind::Kernels;
  }

  // A call of the real NCCL that the tuner times is `alone` in its batch.
  Job& job_for(const GroupedCall& grouped, Kind kind, bool alone = false) {
    const auto last = std::find_if(jobs_.rbegin(), jobs_.rend(), [&](const Job& job) {
      return job.impl == grouped.impl && (job.kind == Kind::Host) == (kind == Kind::Host);
    });
    if (last != jobs_.rend() && last->kind == kind && !alone && (is_ours(*last) || !last->nccl->timed())) {
      if (coflow_key(grouped.coflow) < coflow_key(last->coflow)) last->coflow = grouped.coflow;
      return *last;
    }
    RequestRunner& runner = grouped.impl->runner;
    return jobs_.emplace_back(Job{grouped.impl, kind, last == jobs_.rend() ? 0 : last->number + 1, grouped.coflow,
                                  kind == Kind::Nccl ? nullptr : runner.new_batch(),
                                  kind == Kind::Nccl ? runner.new_nccl_batch() : nullptr});
  }

  Status add(const GroupedCall& grouped, const CheckedCollective& collective) {
    Result<Request> request = grouped.impl->runner.prepare(collective);
    if (!request.ok()) return request.status();
    if (request->on_nccl) {
      job_for(grouped, Kind::Nccl, request->timed).nccl->add(collective, *request);
    } else if (Job& job = job_for(grouped, own_kind(grouped)); request->plan != nullptr) {
      job.batch->add(std::move(*request));
    }
    return {};
  }

  Status add(const GroupedCall& grouped, const PointToPointCall& call) {
    if (!grouped.impl->runner.goes_to_nccl(call)) return job_for(grouped, own_kind(grouped)).batch->add(call);
    nccl_transfers_.push_back(&grouped);
    return {};
  }

  // The ranks of one communicator become neighbours. Calls on the host come last, because they wait for their peers.
  void order_for_stages() {
    std::ranges::stable_sort(jobs_, {}, [this](const Job& job) {
      return std::tuple(job.kind == Kind::Host, std::ranges::find(communicators_, job.impl->team.id), job.number);
    });
  }

  static std::span<Job> first_stage(std::span<Job> jobs) {
    size_t size = 1;
    while (size < jobs.size() && jobs[size].kind == jobs[0].kind &&
           std::ranges::count(jobs.first(size), jobs[size].impl, &Job::impl) == 0) {
      ++size;
    }
    return jobs.first(size);
  }

  Status run_on_nccl() {
    std::vector<NcclBatch*> batches;
    for (Job& job : stage_) {
      batches.push_back(job.nccl.get());
      job.done = true;
    }
    return NcclBatch::run(batches, [this] { return check_aborts(); });
  }

  // With two ranks of a communicator on one stream, the first kernel would wait for the second, which is behind it.
  Status check_streams() const {
    std::map<std::tuple<uint64_t, uint64_t, int, void*>, const Job*> users;
    for (const Job& job : jobs_ | std::views::filter(is_ours)) {
      const Team& team = job.impl->team;
      for (void* stream : job.batch->streams()) {
        const Job* first =
            users.try_emplace({team.id.high, team.id.low, job.impl->config.device, stream}, &job).first->second;
        if (first->impl == job.impl) continue;
        return job.impl->control.fail(
            Status::usage("ranks " + std::to_string(first->impl->team.rank) + " and " + std::to_string(team.rank) +
                          " use the same stream of one GPU, on which they would wait for each other: give every rank "
                          "of a GPU a stream of its own"));
      }
    }
    return {};
  }

  // The first communicator sets the backoff and the timeout, and takes the failure if the wait itself ends.
  Status wait() {
    Communicator::Impl& first = *stage_.front().impl;
    Status of_job;
    const auto poll = [&](Status& error) {
      const Result<Advance> state = advance();
      if (!state.ok()) error = of_job = state.status();
      return state.ok() ? *state : Advance::Failed;
    };
    const Status status =
        WaitLoop(first.waiter).run(poll, [&](uint64_t waited) { return of_job = check_peers(waited); });
    return status.ok() || !of_job.ok() ? status : first.control.abandon(status);
  }

  Result<Advance> advance() {
    bool progressed = false;
    bool all_done = true;
    for (Job& job : stage_) {
      if (job.done) continue;
      const Advance state = job.batch->advance();
      if (state == Advance::Failed) return job.impl->control.abandon(job.batch->status());
      progressed |= state != Advance::Blocked;
      job.done = state == Advance::Done;
      all_done &= job.done;
    }
    for (Job& job : stage_) {
      if (!job.impl->team.uses_network()) continue;
      if (const Status moved = job.impl->team.links->progress(); !moved.ok()) return job.impl->control.abandon(moved);
    }
    return all_done ? Advance::Done : progressed ? Advance::Progressed : Advance::Blocked;
  }

  // An abort waits for this run, even if its communicator's share is done.
  Status check_aborts() const {
    for (const Job& job : jobs_) {
      if (job.impl->state.aborted() && job.impl->state.failed()) return job.impl->state.failure();
    }
    return {};
  }

  Status check_peers(uint64_t waited_ns) {
    THESEUS_TRY(check_aborts());
    for (Job& job : stage_) {
      if (job.done) continue;
      if (job.impl->state.failed()) return job.impl->state.failure();
      THESEUS_TRY(job.impl->waiter.check_peers(*job.batch, waited_ns));
    }
    return {};
  }

  // A request that is left half done cannot be resumed, so its communicator fails.
  void give_up(const Status& status) {
    for (Job& job : jobs_) {
      if (is_ours(job)) job.batch->finish(job.done);
      if (job.done) continue;
      RankControl& control = job.impl->control;
      const std::string why = own_rank_name(job.impl->team.rank) + " gave up a group of calls: " + status.message();
      (void)control.abandon(job.impl->state.failed() ? status : control.stop(why, status));
    }
  }

  Status flush_sends() {
    Status first;
    for (Job& job : jobs_ | std::views::filter(is_ours)) {
      Status status = WaitLoop(job.impl->waiter).flush_sends();
      job.batch->finish(status.ok());
      if (!status.ok()) status = job.impl->control.abandon(status);
      if (first.ok()) first = std::move(status);
    }
    return first;
  }

  std::vector<CommId> communicators_;  // in the order of their first calls
  std::vector<const GroupedCall*> nccl_transfers_;
  std::vector<Job> jobs_;
  std::span<Job> stage_;  // the jobs that run now
};

// Runs the calls that belong to `communicators`. These are sorted by address, so that threads with overlapping groups
// take the locks in the same order.
Status run_calls(const std::vector<GroupedCall>& calls, const std::vector<Communicator::Impl*>& communicators) {
  std::vector<std::unique_lock<OwnedMutex>> locks;
  for (Communicator::Impl* impl : communicators) {
    locks.emplace_back(impl->queue.running());
    THESEUS_TRY(impl->state.usable());
  }
  GroupRun run;
  for (const GroupedCall& call : calls) {
    if (std::binary_search(communicators.begin(), communicators.end(), call.impl)) THESEUS_TRY(run.add(call));
  }
  return run.run();
}

bool may_launch(const GroupedCall& grouped) {
  if (!grouped.impl->follows_buffers) return grouped.impl->config.device >= 0;
  const auto* const collective = std::get_if<CheckedCollective>(&grouped.call);
  return collective != nullptr ? collective->call.on_gpu : std::get<PointToPointCall>(grouped.call).on_gpu;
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
    const bool launches =
        std::ranges::any_of(calls, [impl](const GroupedCall& each) { return each.impl == impl && may_launch(each); });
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
  return non_blocking.empty() ? Status() : in_progress_status();
}

}  // namespace

Status group_add(Communicator::Impl& impl, const CheckedCollective& call) { return add_call(impl, call); }

Status group_add(Communicator::Impl& impl, const PointToPointCall& call) { return add_call(impl, call); }

Status group_add(Communicator::Impl& /*impl*/, const CheckedAllToAllV& /*call*/) {
  return group_error(Status::usage("all-to-all with uneven splits cannot be part of a group"));
}

Status group_add(Communicator::Impl& /*impl*/, BarrierCall /*call*/) {
  return group_error(Status::usage("a barrier cannot be part of a group"));
}

void group_add(Join join) { open_group.joins.push_back(std::move(join)); }

Status group_error(Status status) {
  if (open_group.error.ok()) open_group.error = status;
  return status;
}

void group_start() { ++open_depth; }

int group_depth() { return open_depth; }

Status group_end() {
  if (open_depth == 0) return Status::usage("ncclGroupEnd without ncclGroupStart");
  if (--open_depth > 0) return {};
  const Group group = std::exchange(open_group, {});
  return group.error.ok() ? run_group(group) : group.error;
}

}  // namespace theseus
