#include "engines/set/group_run.h"

#include <algorithm>
#include <map>
#include <ranges>
#include <set>
#include <tuple>

namespace theseus {
namespace {

// The calls of a group, as one batch per communicator. All batches advance together, because one thread may hold
// several ranks of a communicator.
//
// With the real NCCL, a communicator has a batch for each run of calls that go to one library, and the batches run in
// stages. Each stage has one library, so that all ranks launch their kernels in the same order.
class GroupRun {
 public:
  // Batches keep the order of their first calls, as do the kernels that they launch on one stream.
  Status add(const GroupMember& member, Request request) {
    for (Request& proof : request.proofs) THESEUS_TRY(job_for(member, proof.engine).batch->add(std::move(proof)));
    if (request.engine != Kind::Nccl) return job_for(member, request.engine).batch->add(std::move(request));
    job_for(member, Kind::Nccl, request.timed).nccl->add(request);
    return {};
  }

  Status add_all(std::span<const GroupMember> calls) {
    std::vector<std::pair<const GroupMember*, Request>> selected;
    selected.reserve(calls.size());
    bool has_nccl_call = false;
    for (const GroupMember& member : calls) {
      const CommId& id = member.engines->team().id;
      if (std::ranges::find(communicators_, id) == communicators_.end()) communicators_.push_back(id);
      Result<Request> request = member.engines->select(member.call);
      if (!request.ok()) return request.status();
      has_nccl_call |= request->engine == Kind::Nccl;
      selected.emplace_back(&member, std::move(*request));
    }
    // Ranks list their sends and receives in different orders, so these must be one batch, behind the collectives.
    if (has_nccl_call)
      std::ranges::stable_partition(selected, [](const auto& each) { return each.second.is_collective(); });
    for (auto& [member, request] : selected) THESEUS_TRY(add(*member, std::move(request)));
    return {};
  }

  Status run() {
    const bool staged = std::ranges::count(jobs_, Kind::Nccl, &Job::kind) > 0;
    if (staged) order_for_stages();
    THESEUS_TRY(check_streams());
    for (Job& job : jobs_ | std::views::filter(is_ours)) {
      if (priorities_in_use()) job.path->set_priority(job.coflow);
      THESEUS_TRY(job.path->start_group(*job.batch));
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
  using Kind = EngineKind;
  struct Job {
    EngineSet* engines;
    DataPath* path;
    Kind kind;
    size_t number;                 // among the jobs of its communicator and rank
    CoflowTag coflow;              // the most urgent one, since the caller waits for all calls of the group together
    std::unique_ptr<Batch> batch;  // either this or the next
    std::unique_ptr<NcclBatch> nccl;
    CheckedCall first_call;
    bool done = false;

    const CommParts& parts() const { return path->parts(); }
  };
  static bool is_ours(const Job& job) { return job.kind != Kind::Nccl; }

  // A call of the real NCCL that the tuner times is `alone` in its batch.
  Job& job_for(const GroupMember& member, Kind kind, bool alone = false) {
    const auto last = std::find_if(jobs_.rbegin(), jobs_.rend(), [&](const Job& job) {
      return job.engines == member.engines && (job.kind == Kind::Host) == (kind == Kind::Host);
    });
    if (last != jobs_.rend() && last->kind == kind && !alone && (is_ours(*last) || !last->nccl->timed())) {
      if (coflow_key(member.coflow) < coflow_key(last->coflow)) last->coflow = member.coflow;
      return *last;
    }
    EngineSet& engines = *member.engines;
    DataPath* const path = engines.path_for(kind != Kind::Host);
    return jobs_.emplace_back(Job{&engines, path, kind, last == jobs_.rend() ? 0 : last->number + 1, member.coflow,
                                  kind == Kind::Nccl ? nullptr : path->engine().new_batch(),
                                  kind == Kind::Nccl ? std::make_unique<NcclBatch>(*engines.nccl()) : nullptr,
                                  member.call});
  }

  // The ranks of one communicator become neighbours. Calls on the host come last, because they wait for their peers.
  void order_for_stages() {
    std::ranges::stable_sort(jobs_, {}, [this](const Job& job) {
      return std::tuple(job.kind == Kind::Host, std::ranges::find(communicators_, job.engines->team().id), job.number);
    });
  }

  static std::span<Job> first_stage(std::span<Job> jobs) {
    size_t size = 1;
    while (size < jobs.size() && jobs[size].kind == jobs[0].kind &&
           std::ranges::count(jobs.first(size), jobs[size].engines, &Job::engines) == 0) {
      ++size;
    }
    return jobs.first(size);
  }

  Status run_on_nccl() {
    std::vector<NcclBatch*> batches;
    for (Job& job : stage_) {
      job.engines->nccl_priority().announce(job.coflow, job.first_call);
      batches.push_back(job.nccl.get());
      job.done = true;
    }
    return NcclBatch::run(batches, [this] { return check_aborts(); });
  }

  // With two ranks of a communicator on one stream, the first kernel would wait for the second, which is behind it.
  Status check_streams() const {
    std::map<std::tuple<uint64_t, uint64_t, int, void*>, const Job*> users;
    for (const Job& job : jobs_ | std::views::filter(is_ours)) {
      const Team& team = job.parts().team;
      for (void* stream : job.batch->streams()) {
        const Job* first =
            users.try_emplace({team.id.high, team.id.low, job.engines->device(), stream}, &job).first->second;
        if (first->engines == job.engines) continue;
        return job.parts().control.fail(
            Status::usage("ranks " + std::to_string(first->parts().team.rank) + " and " + std::to_string(team.rank) +
                          " use the same stream of one GPU, on which they would wait for each other: give every rank "
                          "of a GPU a stream of its own"));
      }
    }
    return {};
  }

  // The first communicator sets the backoff and the timeout, and takes the failure if the wait itself ends.
  Status wait() {
    const CommParts& first = stage_.front().parts();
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
      if (state == Advance::Failed) return job.parts().control.abandon(job.batch->status());
      progressed |= state != Advance::Blocked;
      job.done = state == Advance::Done;
      all_done &= job.done;
    }
    for (Job& job : stage_) {
      if (!job.parts().team.uses_network()) continue;
      if (const Status moved = job.parts().team.links->progress(); !moved.ok())
        return job.parts().control.abandon(moved);
    }
    return all_done ? Advance::Done : progressed ? Advance::Progressed : Advance::Blocked;
  }

  // An abort waits for this run, even if its communicator's share is done.
  Status check_aborts() const {
    for (const Job& job : jobs_) {
      if (job.parts().state.aborted() && job.parts().state.failed()) return job.parts().state.failure();
    }
    return {};
  }

  Status check_peers(uint64_t waited_ns) {
    THESEUS_TRY(check_aborts());
    for (Job& job : stage_) {
      if (job.done) continue;
      if (job.parts().state.failed()) return job.parts().state.failure();
      THESEUS_TRY(job.parts().waiter.check_peers(*job.batch, waited_ns));
    }
    return {};
  }

  // A request that is left half done cannot be resumed, so its communicator fails.
  void give_up(const Status& status) {
    for (Job& job : jobs_) {
      if (is_ours(job)) job.batch->finish(job.done);
      if (job.done) continue;
      RankControl& control = job.parts().control;
      const std::string why = own_rank_name(job.parts().team.rank) + " gave up a group of calls: " + status.message();
      (void)control.abandon(job.parts().state.failed() ? status : control.stop(why, status));
    }
  }

  Status flush_sends() {
    Status first;
    for (Job& job : jobs_ | std::views::filter(is_ours)) {
      Status status = WaitLoop(job.parts().waiter).flush_sends();
      job.batch->finish(status.ok());
      if (!status.ok()) status = job.parts().control.abandon(status);
      if (first.ok()) first = std::move(status);
    }
    return first;
  }

  std::vector<CommId> communicators_;  // in the order of their first calls
  std::vector<Job> jobs_;
  std::span<Job> stage_;  // the jobs that run now
};

// Ranks of one thread wait for each other, so each communicator starts its engines on a thread of its own.
Status start_missing_engines(std::span<const GroupMember> calls) {
  std::set<EngineSet*> lacking;
  std::vector<EngineStart> starts;
  for (const GroupMember& first : calls) {
    EngineSet* const engines = first.engines;
    if (!engines->lacks_engine(first.call) || !lacking.insert(engines).second) continue;
    starts.push_back({engines, [calls, engines]() -> Status {
                        for (const GroupMember& each : calls) {
                          if (each.engines == engines) THESEUS_TRY(engines->start_for(each.call));
                        }
                        return {};
                      }});
  }
  return run_starts(starts);
}

// Any other call in the group might have to be launched before the peers can reach theirs.
std::optional<CheckedAllToAllV> all_to_all_for_vote(std::span<const GroupMember> calls) {
  if (calls.empty() || calls.front().engines->voter() == nullptr) return std::nullopt;
  const EngineSet* const engines = calls.front().engines;
  std::vector<const PointToPointCall*> transfers;
  for (const GroupMember& member : calls) {
    const auto* const transfer = std::get_if<const PointToPointCall*>(&member.call);
    if (member.engines != engines || transfer == nullptr || !engines->votes_on((*transfer)->on_gpu))
      return std::nullopt;
    transfers.push_back(*transfer);
  }
  return as_all_to_all(transfers, engines->team().rank, engines->team().ranks);
}

}  // namespace

Status run_together(std::vector<GroupMember> calls) {
  GroupRun run;
  const std::optional<CheckedAllToAllV> all_to_all = all_to_all_for_vote(calls);
  if (all_to_all.has_value()) {
    GroupMember whole = std::ranges::min(calls, {}, [](const GroupMember& each) { return coflow_key(each.coflow); });
    whole.call = &*all_to_all;
    Result<std::optional<Request>> voted = whole.engines->voter()->select(*all_to_all);
    if (!voted.ok()) return voted.status();
    if (std::optional<Request>& request = *voted) {
      THESEUS_TRY(run.add(whole, std::move(*request)));
      return run.run();
    }
  }
  std::erase_if(calls, [](const GroupMember& each) { return each.empty; });
  THESEUS_TRY(start_missing_engines(calls));
  THESEUS_TRY(run.add_all(calls));
  return run.run();
}

}  // namespace theseus
