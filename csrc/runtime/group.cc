#include "runtime/group.h"

#include <algorithm>
#include <map>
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
class GroupRun {
 public:
  // Batches keep the order of their first calls, as do the kernels that they launch on one stream.
  Status add(const GroupedCall& grouped) {
    Communicator::Impl& impl = *grouped.impl;
    auto job = std::find_if(jobs_.begin(), jobs_.end(), [&impl](const Job& known) { return known.impl == &impl; });
    if (job == jobs_.end()) job = jobs_.insert(job, Job{&impl, impl.runner.new_batch(), grouped.coflow});
    if (coflow_key(grouped.coflow) < coflow_key(job->coflow)) job->coflow = grouped.coflow;
    return std::visit([&](const auto& call) { return impl.runner.add_to(*job->batch, call); }, grouped.call);
  }

  Status run() {
    if (jobs_.empty()) return {};
    THESEUS_TRY(check_streams());
    for (Job& job : jobs_) {
      if (priorities_in_use()) job.impl->runner.set_priority(job.coflow);
      THESEUS_TRY(job.impl->runner.start_group(*job.batch));
    }
    const Status status = wait();
    if (status.ok()) return flush_sends();
    give_up(status);
    return status;
  }

 private:
  struct Job {
    Communicator::Impl* impl;
    std::unique_ptr<Batch> batch;
    CoflowTag coflow;  // the most urgent one, since the caller waits for all calls of the group together
    bool done = false;
  };

  // With two ranks of a communicator on one stream, the first kernel would wait for the second, which is behind it.
  Status check_streams() const {
    std::map<std::tuple<uint64_t, uint64_t, int, void*>, const Job*> users;
    for (const Job& job : jobs_) {
      const Team& team = job.impl->team;
      for (void* stream : job.batch->streams()) {
        const Job* first =
            users.try_emplace({team.id.high, team.id.low, job.impl->config.device, stream}, &job).first->second;
        if (first == &job) continue;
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
    Communicator::Impl& first = *jobs_.front().impl;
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
    for (Job& job : jobs_) {
      if (job.done) continue;
      const Advance state = job.batch->advance();
      if (state == Advance::Failed) return job.impl->control.abandon(job.batch->status());
      progressed |= state != Advance::Blocked;
      job.done = state == Advance::Done;
      all_done &= job.done;
    }
    for (Job& job : jobs_) {
      if (!job.impl->team.uses_network()) continue;
      if (const Status moved = job.impl->team.links->progress(); !moved.ok()) return job.impl->control.abandon(moved);
    }
    return all_done ? Advance::Done : progressed ? Advance::Progressed : Advance::Blocked;
  }

  Status check_peers(uint64_t waited_ns) {
    for (Job& job : jobs_) {
      if (job.done) continue;
      if (job.impl->state.failed()) return job.impl->state.failure();
      THESEUS_TRY(job.impl->waiter.check_peers(*job.batch, waited_ns));
    }
    return {};
  }

  // A request that is left half done cannot be resumed, so its communicator fails.
  void give_up(const Status& status) {
    for (Job& job : jobs_) {
      job.batch->finish(job.done);
      if (job.done) continue;
      RankControl& control = job.impl->control;
      const std::string why = own_rank_name(job.impl->team.rank) + " gave up a group of calls: " + status.message();
      (void)control.abandon(job.impl->state.failed() ? status : control.stop(why, status));
    }
  }

  Status flush_sends() {
    Status first;
    for (Job& job : jobs_) {
      Status status = WaitLoop(job.impl->waiter).flush_sends();
      job.batch->finish(status.ok());
      if (!status.ok()) status = job.impl->control.abandon(status);
      if (first.ok()) first = std::move(status);
    }
    return first;
  }

  std::vector<Job> jobs_;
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

Status run_group(const Group& group) {
  THESEUS_TRY(run_joins(group.joins));
  std::vector<Communicator::Impl*> blocking;
  std::vector<Communicator::Impl*> non_blocking;
  for (const GroupedCall& call : group.calls) {
    auto& kind = call.impl->config.blocking ? blocking : non_blocking;
    if (std::find(kind.begin(), kind.end(), call.impl) == kind.end()) kind.push_back(call.impl);
  }
  for (Communicator::Impl* impl : non_blocking) {
    impl->queue.submit_detached([calls = group.calls, impl] { return run_calls(calls, {impl}); });
  }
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
