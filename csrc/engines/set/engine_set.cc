#include "engines/set/engine_set.h"

#include <algorithm>

#include "base/env.h"
#include "base/notice.h"
#include "drivers/cuda/real/program_gpus.h"
#include "engines/device_driver.h"
#include "engines/nccl/gpu_join.h"
#include "select/tuning/variant.h"

namespace theseus {
namespace {

Status check_ranks_agree(const AgreedSettings& agreed, const CheckedCall& call, const DataPath& first) {
  if (std::holds_alternative<const CheckedAllToAllV*>(call))
    return agreed.check(Collective::AllToAllV, DataType::Uint8, RedOp::Sum);
  const auto* const collective = std::get_if<const CheckedCollective*>(&call);
  if (collective == nullptr) return {};
  const CollectiveCall& its = (*collective)->call;
  Status status = agreed.check(its.collective, its.type, (*collective)->op.op);
  // A barrier is an all-reduce whose algorithm nobody has asked for.
  return status.ok() || its.recv == first.engine().barrier_call().recv ? Status() : status;
}

}  // namespace

EngineSet::EngineSet(std::array<Team, 2>& teams, const SharedParts& shared, const CommConfig& config)
    : teams_(teams),
      shared_(shared),
      config_(config),
      follows_buffers_(!config.host_memory && theseus::follows_buffers()),
      named_(config.forwards ? fallback_operations(config.settings) : 0),
      unchecked_(follows_buffers_ ? 0 : named_),
      caller_device_(config.caller_device) {}

void EngineSet::note_caller() {
  if (unchecked_ == 0 || caller_device_ >= 0 || nccl() != nullptr || settings::device() != "host") return;
  caller_device_ = cuda::ProgramsGpus::get().current_device();
}

void EngineSet::note_gpu_call(int device) {
  last_on_gpu_.store(true, std::memory_order_relaxed);
  int none = -1;
  if (!takes_gpu_memory()) found_device_.compare_exchange_strong(none, std::max(device, 0));
}

bool EngineSet::on_gpu() const { return takes_gpu_memory() || (streams() != nullptr && streams()->on_gpu()); }

bool EngineSet::may_launch(bool on_gpu) const {
  return follows_buffers_ ? on_gpu : config_.device >= 0 || (named_ != 0 && caller_device_ >= 0);
}

DataPath* EngineSet::path_for(bool on_gpu) const {
  DataPath* const gpu = gpu_path();
  return gpu != nullptr && (on_gpu || !follows_buffers_) ? gpu : host_path();
}

StreamEngine* EngineSet::streams() const {
  const DataPath* const gpu = gpu_path();
  return gpu == nullptr ? nullptr : gpu->streams();
}

Result<bool> EngineSet::needs_nccl(const CheckedCall& call) const {
  return std::visit([this](const auto* each) { return rules_.needs_nccl(*each); }, call);
}

// Nothing: the call runs as it is.
Result<std::optional<Request>> EngineSet::select_by_vote(const CheckedCall& call) const {
  if (const auto* transfer = std::get_if<const PointToPointCall*>(&call)) voter_->record(**transfer);
  const auto* const all_to_all = std::get_if<const CheckedAllToAllV*>(&call);
  if (all_to_all == nullptr) return std::optional<Request>();
  Result<std::optional<Request>> voted = voter_->select(**all_to_all);
  if (voted.ok() && !voted->has_value()) voter_->record_all_to_all();
  return voted;
}

// With both libraries, a call that needs the real NCCL was promised to run there as it is.
Result<Request> EngineSet::select_on_nccl(const CheckedCall& call, DataPath& path) const {
  const auto* const collective = std::get_if<const CheckedCollective*>(&call);
  if (nccl_adapts_ && rules_.library == GpuLibrary::Nccl && collective != nullptr && (*collective)->call.on_gpu &&
      (*collective)->call.count > 0 && !(*collective)->options.restricts) {
    return path.select_on_nccl(**collective);
  }
  return Request{.engine = EngineKind::Nccl, .call = call};
}

Result<Request> EngineSet::select(const CheckedCall& call) {
  THESEUS_TRY(shared_.state.usable());
  THESEUS_TRY(check_ranks_agree(team().agreed, call, *first_path()));
  const Result<bool> on_nccl = needs_nccl(call);
  if (!on_nccl.ok()) return on_nccl.status();
  if (votes_on(is_on_gpu(call))) {
    Result<std::optional<Request>> voted = select_by_vote(call);
    if (!voted.ok()) return voted.status();
    if (std::optional<Request>& request = *voted) return std::move(*request);
  }
  DataPath& path = *path_for(is_on_gpu(call));
  const auto* const collective = std::get_if<const CheckedCollective*>(&call);
  if (collective != nullptr && (*collective)->options.launch_event != nullptr && (*collective)->call.count > 0 &&
      !*on_nccl && path.kind() == EngineKind::Host) {
    return Status::argument("config.launchCompletionEvent must be NULL: on host memory no kernel is launched");
  }
  Result<Request> request = *on_nccl ? select_on_nccl(call, path)
                                     : std::visit([&path](const auto* each) { return path.select(*each); }, call);
  if (request.ok() && collective != nullptr) THESEUS_TRY(prepare_launch(**collective, *request));
  return request;
}

// A launch event that the real NCCL does not record is recorded before the launch, as NCCL does with an old CUDA.
Status EngineSet::prepare_launch(const CheckedCollective& collective, const Request& request) const {
  if (collective.exchanges_in_place() && request.engine != EngineKind::Host) {
    static std::once_flag warned;
    std::call_once(warned, warn_user, "ncclAlltoAll in place on a GPU has undefined results, as it has with NCCL");
  }
  const auto event = static_cast<cuda::Event>(collective.options.launch_event);
  if (event == nullptr || (request.engine == EngineKind::Nccl && RealComm::records_launches())) return {};
  const Result<cuda::Driver*> driver = cuda::driver();
  if (!driver.ok() || *driver == nullptr) return {};
  const Status recorded = (*driver)->record(device(), event, static_cast<cuda::Stream>(collective.call.stream));
  return recorded.ok() ? recorded : shared_.control.fail(recorded);
}

Status EngineSet::run(const CheckedCall& call) {
  THESEUS_TRY(shared_.state.usable());
  if (lacks_engine(call)) THESEUS_TRY(run_starts({{this, [&] { return start_for(call); }}}));
  DataPath& path = *path_for(is_on_gpu(call));
  std::optional<NcclBatch> for_nccl;
  const auto select_and_run = [&]() -> Status {
    Result<Request> request = select(call);
    if (!request.ok()) return request.status();
    for (Request& proof : request->proofs) THESEUS_TRY(path.run(proof));
    if (request->engine != EngineKind::Nccl) return path.run(*request);
    if (priorities_in_use()) nccl_priority_.announce(shared_.priority.tag_of_call(), call);
    for_nccl.emplace(*nccl()).add(*request);
    return {};
  };
  THESEUS_TRY(path.streams() == nullptr ? select_and_run() : path.streams()->in_call(std::cref(select_and_run)));
  return for_nccl.has_value() ? NcclBatch::run(std::array{&*for_nccl}) : Status();
}

Status EngineSet::barrier() {
  THESEUS_TRY(shared_.state.usable());
  const DataPath& path = *first_path();
  const CheckedCollective all_reduce{path.engine().barrier_call(), {}};
  THESEUS_TRY(run(&all_reduce));
  return path.streams() == nullptr ? Status() : path.streams()->synchronize();
}

// Both data paths must number their plans alike, so a refusal by the second one is a failure.
Result<LoadedPlan> EngineSet::load_plan(const std::string& file) {
  if (lacks_kernels()) THESEUS_TRY(start_kernels(kPlanIsLoaded));
  Result<LoadedPlan> loaded = paths_.front()->load_plan(file);
  if (!loaded.ok()) return loaded;
  if (lacks_gpu()) plan_files_.push_back(file);
  const Status second = paths_.size() > 1 ? paths_.back()->load_plan(file).status() : Status();
  return second.ok() ? std::move(loaded) : shared_.control.fail(second);
}

Explanation EngineSet::explain(const CollectiveCall& call, std::unique_lock<OwnedMutex> lock) const {
  const DataPath* const path = path_for(/*on_gpu=*/true);
  if (path == nullptr) return {};
  const GpuLibrary library = library_;
  const bool selects = library != GpuLibrary::Nccl && call.collective != Collective::AllToAllV;
  if (!selects && has_nccl(library) && last_on_gpu()) {
    return {real_nccl_variant().name, "this communicator runs such calls on the real NCCL", {}};
  }
  if (path->adaptation() != nullptr) lock.lock();
  return path->explain(call);
}

Status EngineSet::poll_failure() const { return streams() == nullptr ? Status() : streams()->poll_failure(); }

Result<bool> EngineSet::may_be_running() const {
  if (nccl() != nullptr) THESEUS_TRY(nccl()->async_error());
  // Only NCCL knows whether its kernels need a rank that has left.
  if (library_ == GpuLibrary::Nccl && last_on_gpu()) return true;
  return streams() == nullptr ? false : streams()->may_be_running();
}

void EngineSet::drain(const Deadline& deadline) const {
  if (streams() != nullptr) streams()->drain(deadline);
}

void EngineSet::abort_work() const {
  for (Engine* engine : gpu_engines()) {
    if (engine != nullptr) engine->abort_work();
  }
}

void EngineSet::abort_nccl() const {
  if (nccl() != nullptr) nccl()->abort_work();
}

DeviceBytes EngineSet::device_bytes() const {
  DeviceBytes all;
  for (const Engine* engine : gpu_engines()) {
    const DeviceBytes bytes = engine == nullptr ? DeviceBytes{} : engine->device_bytes();
    all.suspendable += bytes.suspendable;
    all.persistent += bytes.persistent;
  }
  return all;
}

Status EngineSet::suspend() {
  if (gpu_path() != nullptr) gpu_path()->release_prepared();
  return change_memory(&Engine::suspend);
}

Status EngineSet::change_memory(Status (Engine::*change)()) {
  if (first_path() == nullptr) return shared_.state.usable();
  for (Engine* engine : gpu_engines()) {
    if (engine == nullptr) continue;
    THESEUS_TRY(shared_.state.usable());
    THESEUS_TRY((engine->*change)());
  }
  return {};
}

Status EngineSet::finish() {
  if (streams() != nullptr) (void)streams()->synchronize();
  THESEUS_TRY(shared_.state.failure());
  for (DataPath* path : {gpu_path(), host_path()}) {
    if (path != nullptr) THESEUS_TRY(path->finish());
  }
  return {};
}

void EngineSet::close_network() {
  shared_.control.close_links();
  if (streams() != nullptr) streams()->close_network();
}

std::function<Status()> EngineSet::finalizer(bool may_wait) const {
  if (nccl() == nullptr) return nullptr;
  if (may_wait || !shares_process(team())) return [engine = nccl()] { return engine->finalize(); };
  RealComm& comm = nccl()->comm();
  // NCCL then finalizes when it is destroyed.
  return [&comm] { return comm.activity() == nullptr ? Status() : comm.activity()->wait(); };
}

Status EngineSet::destroy() { return nccl() == nullptr ? Status() : nccl()->destroy(); }

void EngineSet::stop() {
  votes_ = false;
  voter_ = nullptr;
  nccl_ = nullptr;
  owned_nccl_ = nullptr;  // first, because the CUDA engine waits for NCCL's kernels too
  for (const std::unique_ptr<DataPath>& path : paths_) path->stop();
}

}  // namespace theseus
