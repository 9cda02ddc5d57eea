// The engines of a communicator, and the one place that selects among them.
//
// A communicator has a data path for each kind of memory that it works on, and may have the real NCCL beside them.
// Under THESEUS_DEVICE=auto, one whose ranks have GPUs in use starts the engines that its settings ask for when it
// joins, because a start loads kernels and so waits for the GPU. Any other engine starts at the first call that needs
// it, which all ranks must therefore make.
//
// Used under the communicator's lock unless noted.
#pragma once

#include <array>
#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <vector>

#include "base/os/owned_mutex.h"
#include "engines/nccl/nccl_batch.h"
#include "engines/nccl/nccl_join.h"
#include "engines/nccl/nccl_priority.h"
#include "engines/plans/engine_rules.h"
#include "engines/set/all_to_all_voter.h"
#include "engines/set/data_path.h"
#include "ranks/comm_config.h"

namespace theseus {

class EngineSet {
 public:
  // All arguments outlive the set. `teams`: that of the rendezvous, and room for that of a second data path.
  EngineSet(std::array<Team, 2>& teams, const SharedParts& shared, const CommConfig& config);
  EngineSet(const EngineSet&) = delete;
  EngineSet& operator=(const EngineSet&) = delete;

  // --- Starting (engine_start.cc). Collective.
  // While the communicator joins, once its control plane is connected.
  Status start(const Deadline& deadline);
  // Whether the call needs an engine that is not there yet.
  bool lacks_engine(const CheckedCall& call) const;
  // Starts that engine. This and the next are for run_starts().
  Status start_for(const CheckedCall& call);
  // Joins the real NCCL unless that is done. `unavailable`: see join_real_nccl().
  Status start_nccl(bool& unavailable);
  // The same, with all that NCCL's device API needs.
  Status start_device_api(bool& unavailable);
  // Whether a child can share the real NCCL's connections, and the call that does it. Its start() takes the result.
  bool can_share_nccl() const;
  void derive_nccl(EngineSet& child, const RealComm::Members& members, const Deadline& deadline);

  // --- Where buffers are, from any thread.
  // Under THESEUS_DEVICE=auto, on a machine with an NVIDIA driver: each call goes where its buffers are.
  bool follows_buffers() const { return follows_buffers_; }
  // Then: whether there are engines for GPU memory, and whether they have been there since the join.
  bool takes_gpu_memory() const { return library_.load() != GpuLibrary::None; }
  bool joined_with_gpu() const { return team().library != GpuLibrary::None; }
  // Whether a later call may start an engine, and so make exchanges over the control plane.
  bool may_start_later() const {
    return lacks_gpu() || lacks_kernels() || ((named_ | unchecked_) != 0 && nccl() == nullptr);
  }
  // On the thread that makes a call: the real NCCL will take that thread's GPU, if the communicator has none.
  void note_caller();
  // A call has memory of this GPU, or host memory.
  void note_gpu_call(int device);
  void note_host_call() { last_on_gpu_.store(false, std::memory_order_relaxed); }
  bool last_on_gpu() const { return last_on_gpu_.load(std::memory_order_relaxed); }
  // Whether a call has passed GPU memory to a communicator that began without.
  bool found_gpu() const { return found_device_.load() >= 0; }
  int device() const { return found_gpu() ? found_device_.load() : config_.device; }
  // Whether it takes buffers on a real GPU.
  bool on_gpu() const;
  // Whether a call may launch kernels.
  bool may_launch(bool on_gpu) const;
  // Whether the real NCCL gets the collective's buffers, whatever memory they are.
  bool forwards(Collective collective) const { return contains(unchecked_.load(), collective); }

  // --- The engines, from any thread. Null: there is none, or not yet.
  DataPath* host_path() const { return host_.load(std::memory_order_acquire); }
  DataPath* gpu_path() const { return gpu_.load(std::memory_order_acquire); }
  DataPath* first_path() const { return first_.load(std::memory_order_acquire); }
  // That of the calls with this `on_gpu`.
  DataPath* path_for(bool on_gpu) const;
  StreamEngine* streams() const;
  NcclEngine* nccl() const { return nccl_.load(std::memory_order_acquire); }
  // Whether calls with this `on_gpu` go to a voter().
  bool votes_on(bool on_gpu) const { return votes_ && (on_gpu || !follows_buffers_); }
  const Team& team() const { return teams_[0]; }
  const SharedParts& shared() const { return shared_; }

  // --- Calls.
  // Selects the engine and the plan. The engine must be there.
  Result<Request> select(const CheckedCall& call);
  // Null unless uneven all-to-alls on GPUs may be relayed.
  AllToAllVoter* voter() const { return voter_.get(); }
  // On the host these return at the end of the call, on a GPU when it is queued. A barrier always waits for its end.
  Status run(const CheckedCall& call);
  Status barrier();
  NcclPriority& nccl_priority() { return nccl_priority_; }
  // Collective.
  Result<LoadedPlan> load_plan(const std::string& file);
  // From any thread. `lock` is the communicator's, which it takes if it must.
  Explanation explain(const CollectiveCall& call, std::unique_lock<OwnedMutex> lock) const;

  // --- Failures, from any thread.
  // Fails the communicator if queued work has gone wrong.
  Status poll_failure() const;
  // An error of the real NCCL, or InProgress; else whether it is up to queued work if a departed rank matters.
  Result<bool> may_be_running() const;
  // Hands to the network what queued work has sent so far, for as long as `deadline` allows.
  void drain(const Deadline& deadline) const;
  // Makes all kernels that wait for peers return.
  void abort_work() const;
  // The same for those of the real NCCL. This library's return at the communicator's failure.
  void abort_nccl() const;

  // --- GPU memory, as in Communicator.
  DeviceBytes device_bytes() const;  // from any thread
  Status suspend();
  Status resume() { return change_memory(&Engine::resume); }

  // --- Ending, in this order.
  // Waits for the queued work of the data paths, and until its data is on its way. Returns the communicator's failure.
  Status finish();
  void close_network();
  // Null if nothing is left to do. Otherwise the rest of a finalize, which waits for the other ranks' unless
  // `may_wait` is false and this thread may drive one of them.
  std::function<Status()> finalizer(bool may_wait) const;
  // Not after a failure: NCCL would wait for its kernels, so stop() aborts it instead.
  Status destroy();
  // Stops what other threads do with the engines. Not under the lock.
  void stop();

 private:
  static constexpr const char* kPlanIsLoaded = "the program has loaded a plan";

  bool lacks_gpu() const { return follows_buffers_ && !takes_gpu_memory(); }
  bool lacks_kernels() const { return library_ == GpuLibrary::Nccl && !kernels_refused_; }
  std::array<Engine*, 2> gpu_engines() const { return {streams(), nccl()}; }
  Result<bool> needs_nccl(const CheckedCall& call) const;
  Result<Request> select_on_nccl(const CheckedCall& call, DataPath& path) const;
  Result<std::optional<Request>> select_by_vote(const CheckedCall& call) const;
  Status prepare_launch(const CheckedCollective& collective, const Request& request) const;
  Status change_memory(Status (Engine::*change)());

  NcclJoin nccl_join();
  // Chooses the library of the team's GPU calls, and returns the real NCCL's communicator, or null.
  Result<std::unique_ptr<RealComm>> choose_library(Team& team, const CommConfig& config, const Deadline& deadline);
  // The team's records, or for a single rank its own in `alone`.
  static Result<std::vector<Peer>*> gpu_records(Team& team, const CommConfig& config, std::vector<Peer>& alone);
  CommConfig config_on_gpu() const;
  Status meet_again(const CommConfig& config, const Deadline& deadline);
  Status add_path(Team& team, const CommConfig& config, const Deadline& deadline);
  void add_nccl(std::unique_ptr<RealComm> comm);
  Status add_host_path(const Deadline& deadline);
  Status start_gpu();
  Status adopt_library(const Team& team, std::unique_ptr<RealComm> comm);

  // --- Adding our kernels to a communicator that has only the real NCCL (kernel_start.cc). Collective.
  bool misses_schedule(const CheckedCall& call) const;
  Status start_kernels_for_schedule();
  // `need`: as in choose_library(). If a rank cannot load the kernels or lacks the memory, all stay on the real NCCL.
  Status start_kernels(const std::string& need);

  std::array<Team, 2>& teams_;
  const SharedParts shared_;
  const CommConfig& config_;
  const bool follows_buffers_;
  const Operations named_;  // by THESEUS_FALLBACK
  EngineRules rules_;
  NcclPriority nccl_priority_{teams_[0], config_};
  std::vector<std::string> plan_files_;  // loaded so far, while a second data path may yet start
  std::vector<std::unique_ptr<DataPath>> paths_;
  std::unique_ptr<NcclEngine> owned_nccl_;
  std::unique_ptr<AllToAllVoter> voter_;
  std::atomic<bool> votes_{false};
  std::unique_ptr<RealComm> derived_nccl_;  // of a child, until start() takes it
  double start_patience_ = 2;               // seconds that a rank waits for the others to start the kernels
  uint64_t next_start_us_ = 0;              // the agreed time before which they do not try again

  // What other threads see of the above, once it is ready for calls.
  std::atomic<DataPath*> first_{nullptr};
  std::atomic<DataPath*> host_{nullptr};
  std::atomic<DataPath*> gpu_{nullptr};
  std::atomic<NcclEngine*> nccl_{nullptr};
  std::atomic<bool> nccl_adapts_{false};  // its collectives follow the job's context
  std::atomic<bool> kernels_refused_{false};
  std::atomic<GpuLibrary> library_{GpuLibrary::None};
  std::atomic<Operations> unchecked_;
  std::atomic<int> found_device_{-1};
  std::atomic<int> caller_device_;
  std::atomic<bool> last_on_gpu_{false};  // where the last call with data went
};

inline bool is_on_gpu(const CheckedCall& call) {
  if (const auto* collective = std::get_if<const CheckedCollective*>(&call)) return (*collective)->call.on_gpu;
  if (const auto* transfer = std::get_if<const PointToPointCall*>(&call)) return (*transfer)->on_gpu;
  return std::get<const CheckedAllToAllV*>(call)->on_gpu;
}

struct EngineStart {
  EngineSet* engines;
  std::function<Status()> run;
};
// Runs each on a thread of its own. An interrupt, or a rank that dies, ends all and fails their communicators.
Status run_starts(const std::vector<EngineStart>& starts);

// For a wait for the other ranks that begins now.
Deadline join_deadline(const CommConfig& config);

}  // namespace theseus
