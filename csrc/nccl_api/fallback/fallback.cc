#include "nccl_api/fallback/fallback.h"

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "nccl_api/errors.h"
#include "nccl_api/fallback/real_handles.h"

namespace theseus::nccl_api {
namespace {

struct Queued {
  Communicator* communicator;
  FallbackCall call;
};
thread_local std::vector<Queued> queued;

Status submit_to_nccl(Communicator& communicator, const FallbackCall& call) {
  const ncclComm_t real_comm = real_comm_of(communicator);
  // It cannot be joined now, because some ranks may never make this call.
  if (real_comm == nullptr) {
    THESEUS_TRY(communicator.failure());
    return Status::usage(std::string(call.function) +
                         ": this communicator has not joined the real NCCL yet, and not all ranks make this call: let "
                         "all ranks call ncclCommWindowRegister before it");
  }
  return communicator.with_real_nccl([&] { return unless_in_progress(call.run(*real_nccl(), real_comm)); });
}

Status submit_in_group(const std::vector<Queued>& calls) {
  if (!real_nccl().ok()) return real_nccl().status();
  const RealNccl& nccl = *real_nccl();
  Status result = real_status(nccl, "ncclGroupStart", nccl.ncclGroupStart());
  for (const auto& [communicator, call] : calls) {
    if (result.ok()) result = submit_to_nccl(*communicator, call);
  }
  const Status ended = unless_in_progress(real_status(nccl, "ncclGroupEnd", nccl.ncclGroupEnd()));
  return result.ok() ? ended : result;
}

// Runs the alternatives of the calls, after all ranks have agreed that the real NCCL is unavailable.
Status run_without(const std::vector<Queued>& calls, const Status& why) {
  Status first;
  for (const auto& [communicator, call] : calls) {
    const Status status = call.without ? call.without() : why;
    if (first.ok()) first = status;
  }
  return first;
}

Status run_fallback_calls(const std::vector<Queued>& calls, bool grouped) {
  std::vector<Communicator*> joining;
  for (const auto& [communicator, call] : calls) {
    if (call.all_ranks_call && std::ranges::count(joining, communicator) == 0) joining.push_back(communicator);
  }
  bool unavailable = false;
  if (const Status joined = Communicator::join_real_nccl(joining, unavailable); !joined.ok()) {
    return unavailable ? run_without(calls, joined) : joined;
  }
  THESEUS_TRY(grouped ? submit_in_group(calls) : submit_to_nccl(*calls.front().communicator, calls.front().call));
  for (const auto& [communicator, call] : calls) {
    THESEUS_TRY(communicator->settle_real_nccl());
    if (call.after) call.after();
  }
  return {};
}

}  // namespace

ncclResult_t submit_fallback(Communicator* communicator, FallbackCall call) {
  if (group_depth() == 0 || !(call.all_ranks_call || call.on_stream)) {
    return report(run_fallback_calls({{communicator, std::move(call)}}, /*grouped=*/false));
  }
  queued.push_back({communicator, std::move(call)});
  return ncclSuccess;
}

Status end_forwarded_group(bool run, bool simulated) {
  std::vector<Queued> calls = std::exchange(queued, {});
  if (simulated) std::erase_if(calls, [](const Queued& each) { return each.call.on_stream; });
  return run && !calls.empty() ? run_fallback_calls(calls, /*grouped=*/true) : Status();
}

Status forget_and_end(Communicator* communicator, Ending ending) {
  RealHandles::all().forget(communicator);
  return ending == Ending::Destroy ? Communicator::destroy(communicator) : Communicator::abort(communicator);
}

}  // namespace theseus::nccl_api
