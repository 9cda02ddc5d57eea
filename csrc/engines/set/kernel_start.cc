// How a communicator that has only the real NCCL gets our kernels too, once a loaded or published schedule asks for
// them.
#include <algorithm>
#include <chrono>
#include <mutex>
#include <thread>

#include "base/notice.h"
#include "engines/cuda/cuda_engine.h"
#include "engines/nccl/gpu_join.h"
#include "engines/nccl/nccl_join.h"
#include "engines/set/engine_set.h"
#include "engines/set/path_setup.h"

namespace theseus {
namespace {

constexpr double kMostStartPatience = 32;
// The pause after a start that not all ranks came to, over the time that it has cost.
constexpr double kStartBackoff = 5;

bool await_idle_gpu(int device, const Deadline& deadline) {
  while (!cuda::DeviceActivity::of(**cuda::driver(), device).run_if_idle([] {})) {
    if (deadline.expired()) return false;
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
  return true;
}

}  // namespace

// Equal on all ranks. A capture allows none of the driver calls of a start.
bool EngineSet::misses_schedule(const CheckedCall& call) const {
  const auto* const collective = std::get_if<const CheckedCollective*>(&call);
  if (!lacks_kernels() || !nccl_adapts_ || collective == nullptr || !is_on_gpu(call)) return false;
  const DataPath& path = *host_path();
  return !path.missed_schedule().empty() && path.adaptation()->agreed_time_us() >= next_start_us_ &&
         !shared_.departed.any() && nccl()->can_time((*collective)->call.stream);
}

// The start blocks a call that would return at once, and another rank may come to this call only after it has returned.
// It also waits for the GPU, where a kernel of another communicator may be waiting for a rank that is blocked here. So
// the ranks first follow NCCL's kernels for a while, and then start only if all are here with idle GPUs.
Status EngineSet::start_kernels_for_schedule() {
  if (next_start_us_ == 0) {
    expect_kernels();
    next_start_us_ = host_path()->adaptation()->agreed_time_us() + kFloatingClockStepUs;
    return {};
  }
  const std::string need = "the schedule '" + host_path()->missed_schedule() + "' is published";
  const Deadline until_failed = shared_.state.until_failed(Deadline::never());
  const bool is_idle = await_idle_gpu(device(), until_failed.at_most(start_patience_));
  const std::string place = is_idle ? std::to_string(shared_.next_request.load()) : "";
  const double timeout = shared_.state.timeout();
  const Deadline limit = timeout > 0 ? until_failed.at_most(2 * start_patience_ + timeout) : until_failed;
  if (shared_.control.plane()->try_barrier(place, start_patience_, limit)) return start_kernels(need);
  // The others may have had rank 0's answer, so this rank cannot go on with NCCL alone.
  if (limit.expired() && !limit.cancelled())
    return shared_.control.fail(limit.status("waiting for rank 0 to start Theseus's kernels (THESEUS_TIMEOUT)"));
  kernels_refused_ = start_patience_ >= kMostStartPatience;
  if (team().rank == 0) {
    warn_user(need +
              ", but Theseus's kernels have not started, because not all ranks came to one call with an idle GPU; " +
              (kernels_refused_ ? "`theseus run --tune` starts them with the job" : "the ranks will try again"));
  }
  next_start_us_ =
      host_path()->adaptation()->agreed_time_us() + static_cast<uint64_t>(kStartBackoff * start_patience_ * 1e6);
  start_patience_ *= 2;
  return shared_.state.usable();
}

Status EngineSet::start_kernels(const std::string& need) {
  const CommConfig on_gpu = config_on_gpu();
  const Deadline deadline = shared_.state.until_failed(join_deadline(config_));
  if (const Status met = meet_again(on_gpu, deadline); !met.ok()) return shared_.control.fail(met);
  Team& second = teams_[1];
  std::vector<Peer> alone;
  const Result<std::vector<Peer>*> peers = gpu_records(second, on_gpu, alone);
  if (!peers.ok()) return peers.status();
  LibraryChoice choice = theseus::choose_library(**peers, need);
  if (choice.library == GpuLibrary::Both) {
    const Status fits = first_failure(shared_.control, try_cuda_engine(team(), **cuda::driver(), device()), deadline);
    THESEUS_TRY(shared_.state.usable());
    if (!fits.ok()) choice = {GpuLibrary::Nccl, fits.message()};
  }
  if (choice.library != GpuLibrary::Both) {
    kernels_refused_ = true;
    rules_.library_reason = choice.why;
    static std::once_flag warned;
    if (team().rank == 0)
      std::call_once(warned, warn_user, need + ", but GPU calls stay on NCCL because " + choice.why);
    return {};
  }
  apply_choice(choice, second, **peers);
  prepare_team(second);
  if (const Status added = add_path(second, on_gpu, deadline); !added.ok()) return shared_.control.fail(added);
  // The GPU's path comes first, as if it had been there since the join.
  std::ranges::reverse(paths_);
  first_ = gpu_path();
  nccl()->use_kernels(gpu_path()->parts(), *streams());
  return adopt_library(second, nullptr);
}

}  // namespace theseus
