// The handles of communicators: their creation (init, split, shrink, grow) and their end (finalize, destroy, abort,
// exit).
#include <sched.h>

#include <cstdlib>
#include <unordered_set>
#include <utility>

#include "base/env.h"
#include "base/os/fork.h"
#include "bootstrap/rendezvous/rendezvous.h"
#include "drivers/cuda/real/program_gpus.h"
#include "engines/device_driver.h"
#include "engines/nccl/gpu_join.h"
#include "runtime/group.h"
#include "runtime/impl.h"
#include "runtime/init.h"

namespace theseus {
namespace {

// An abort does not wait for peers, but it gives what finished kernels have sent this long to leave.
constexpr double kAbortDrainSeconds = 0.5;

struct LiveHandles {
  ForkMutex mutex;
  std::unordered_set<const void*> handles;
};

// Never destroyed: other static destructors may use handles.
LiveHandles& live() {
  static LiveHandles& instance = *new LiveHandles;
  return instance;
}

// Returns whether the handle was live.
bool unregister(Communicator* communicator) {
  const std::lock_guard lock(live().mutex);
  return live().handles.erase(communicator) > 0;
}

// Only sets how the ranks will have ended. They leave when their connections close, so exit handlers and static
// destructors that run later can still communicate.
void announce_process_exit(int status, void* /*argument*/) {
  std::unique_lock lock(live().mutex, std::defer_lock);
  // exit() may come from a signal handler that interrupted the lock's holder.
  for (const Deadline deadline = Deadline::after(1); !lock.try_lock(); sched_yield()) {
    if (deadline.expired()) return;
  }
  for (const void* handle : live().handles) {
    Communicator::Impl& impl = Communicator::Impl::of(*static_cast<Communicator*>(const_cast<void*>(handle)));
    if (impl.state.stamp().inherited() || impl.state.phase() != Phase::Ready) continue;
    impl.executor->drain(Deadline::after(settings::heartbeat_timeout()));
    impl.control.announce_exit(status & 0xff);
  }
}

// Like any new process, a child has the settings of its environment at its first communicator.
Status start_in_forked_child() {
  if (is_forked_child()) reload_settings();
  return restart_after_fork();
}

Status check_size(int ranks) {
  if (ranks >= 1) return {};
  return Status::argument("a communicator of " + std::to_string(ranks) + " ranks: there must be at least 1");
}

// Fills in the calling thread's GPU where none is named, since another thread may do the joining.
Result<CommConfig> with_device(CommConfig config) {
  if (config.host_memory) config.device = -1;
  if (config.host_memory || config.device >= 0) return config;
  if (config.gpu_use == GpuUse::IfInUse && follows_buffers() && cuda::ProgramsGpus::get().in_use()) {
    config.device = std::max(cuda::ProgramsGpus::get().current_device(), 0);
    return config;
  }
  const Result<cuda::Driver*> driver = required_driver();
  if (!driver.ok()) return driver.status();
  const Result<int> device = *driver == nullptr ? -1 : (*driver)->current_device();
  if (!device.ok()) return device.status();
  config.device = *device;
  return config;
}

// An orderly end: the queued calls finish, their data is on its way, and the other ranks learn that this one leaves.
Status leave(Communicator::Impl& impl, const char* how) {
  (void)impl.queue.drain();  // an interrupt becomes the failure below
  const std::lock_guard lock(impl.queue.running());
  Executor* const executor = impl.executor.get();  // null if the join has not got that far
  if (executor != nullptr) (void)executor->synchronize();
  Status outcome = impl.state.failure();
  if (outcome.ok() && executor != nullptr) {
    impl.context.finish();
    outcome = executor->flush();
  }
  impl.state.enter(Phase::Finalized);
  impl.control.announce_departure(Departure::Kind::Orderly, how);
  if (impl.team.links != nullptr) impl.team.links->close();
  if (executor != nullptr) executor->close_network();
  return outcome;
}

// Ranks of one thread wait for each other here, so a group runs each on a thread of its own, like joins.
Status change_memory(Communicator::Impl& impl, Status (Executor::*change)(), Status (RealComm::*change_nccl)(),
                     std::function<void(const Status&)> done) {
  const auto attempt = [&impl, change, change_nccl]() -> Status {
    THESEUS_TRY(impl.state.stamp().check());
    THESEUS_TRY(impl.queue.drain());
    const std::lock_guard lock(impl.queue.running());
    if (impl.executor != nullptr && impl.executor->synchronous() && impl.real_nccl == nullptr) return {};
    THESEUS_TRY(impl.state.usable());
    THESEUS_TRY((*impl.executor.*change)());
    return impl.real_nccl == nullptr ? Status() : (*impl.real_nccl.*change_nccl)();
  };
  const auto run = [attempt, done = std::move(done)] {
    Status status = attempt();
    if (done) done(status);
    return status;
  };
  if (group_depth() == 0) return run();
  group_add({&impl.state, run});
  return {};
}

// Under the lock, which an abort from another thread waits for before it frees the communicator.
Status finalize_nccl(Communicator::Impl& impl) {
  const auto run = [&impl] {
    const std::lock_guard lock(impl.queue.running());
    return impl.real_nccl->finalize();
  };
  if (!impl.config.blocking) {
    impl.queue.submit_detached(run);
    return in_progress_status();
  }
  if (group_depth() > 0) {
    group_add({&impl.state, run});
    return {};
  }
  if (!shares_process(impl.team)) return run();
  // NCCL would wait for the other ranks, which this thread may finalize next. It finalizes when it is destroyed.
  const std::lock_guard lock(impl.queue.running());
  NcclActivity* const activity = impl.real_nccl->activity();
  return activity == nullptr ? Status() : activity->wait();
}

// Ends the calls of a communicator that its companion and the real NCCL are running.
void stop_companions(Communicator::Impl& impl, const Status& why, const std::string& how) {
  if (RealComm* const real = impl.joined_nccl(); real != nullptr) real->begin_abort();
  if (Communicator* const companion = impl.companion.load(); companion != nullptr) companion->stop(why, how);
}

Status not_live() { return Status::argument("this communicator was destroyed before, or never was one"); }

}  // namespace

// The new handle is live, and has yet to join.
Communicator::Communicator(int ranks, int rank, CommConfig config)
    : config_(std::move(config)), impl_(std::make_unique<Impl>(*this, config_)) {
  [[maybe_unused]] static const int registered = on_exit(announce_process_exit, nullptr);
  impl_->set_ranks(ranks, rank);
  const std::lock_guard lock(live().mutex);
  live().handles.insert(this);
}

Communicator::~Communicator() {
  unregister(this);
  (void)abort(impl_->companion.exchange(nullptr));
}

Communicator* Communicator::Impl::new_companion(CommConfig companion_config) {
  companion_config.side_links = false;
  auto* const made = new Communicator(team.ranks, team.rank, std::move(companion_config));
  made->impl_->checker.use_ops(ops);
  companion = made;
  return made;
}

Status Communicator::Impl::join_host_companion(const Deadline& deadline) {
  CommConfig own = config;
  own.name += own.name.empty() ? "host" : ":host";
  own.host_memory = true;
  own.device = -1;
  std::unique_lock lock(companion_mutex);
  Impl& made = *new_companion(std::move(own))->impl_;
  for (const auto& repeat : std::exchange(companion_setup, {})) THESEUS_TRY(repeat(made));
  lock.unlock();
  return join_companion(made, *this, deadline);
}

Result<Communicator::Impl*> Communicator::Impl::gpu_companion(int device) {
  if (Communicator* const known = companion.load(); known != nullptr) return known->impl_.get();
  if (state.phase() == Phase::Joining) THESEUS_TRY(queue.drain());
  THESEUS_TRY(state.usable());
  THESEUS_TRY(team.gpu_failure);
  const std::lock_guard lock(companion_mutex);
  if (companion.load() != nullptr) return companion.load()->impl_.get();
  CommConfig own = config;
  own.gpu_use = GpuUse::Companion;
  own.device = device;
  Communicator& made = *new_companion(std::move(own));
  // NOLINTNEXTLINE(clang-analyzer-cplusplus.NewDeleteLeaks): the std::function owns the closure.
  THESEUS_TRY(made.schedule_join([this, setup = std::exchange(companion_setup, {})](Impl& child) -> Status {
    if (Status joined = join_companion(child, *this, join_deadline(config)); !joined.ok()) {
      if (joined.code() != Code::Timeout) return joined;
      return Status::timeout(joined.message() +
                             ". This communicator began on host memory, so all ranks must make its first call with GPU "
                             "memory: choose each rank's GPU before creating it (cudaSetDevice; device= in Python)");
    }
    for (const auto& repeat : setup) THESEUS_TRY(repeat(child));
    return {};
  }));
  return made.impl_.get();
}

Communicator::Impl& Communicator::Impl::gpu_side() {
  Communicator* const other = companion.load();
  return other != nullptr && !other->config_.host_memory ? *other->impl_ : *this;
}

bool Communicator::is_live(const void* handle) {
  const std::lock_guard lock(live().mutex);
  return live().handles.contains(handle);
}

Result<UniqueId> Communicator::create_unique_id() {
  THESEUS_TRY(start_in_forked_child());
  return theseus::create_unique_id();
}

Result<UniqueId> Communicator::create_fresh_unique_id(const std::string& gloo_names) {
  THESEUS_TRY(start_in_forked_child());
  return theseus::create_fresh_unique_id(gloo_names);
}

Status Communicator::schedule_join(std::function<Status(Impl&)> join) {
  Impl& impl = *impl_;
  auto run = [&impl, join = std::move(join)] {
    Status status = join(impl);
    if (!status.ok()) impl.state.set_failure(status);
    return status;
  };
  if (!blocking()) {
    impl.queue.submit_detached(std::move(run));
  } else if (group_depth() > 0) {
    group_add({&impl.state, std::move(run)});
  } else {
    return run();
  }
  return {};
}

Result<Communicator*> Communicator::start_join(std::function<Status(Impl&)> join) {
  Status status = schedule_join(std::move(join));
  if (status.ok()) return this;
  delete this;
  return status;
}

Result<Communicator*> Communicator::init(const UniqueId& id, int ranks, int rank, const CommConfig& config) {
  THESEUS_TRY(check_size(ranks));
  if (rank < 0 || rank >= ranks) {
    return Status::argument("rank " + std::to_string(rank) + " is out of range: there are " + std::to_string(ranks) +
                            " ranks, counted from 0");
  }
  THESEUS_TRY(start_in_forked_child());
  Result<CommConfig> placed = with_device(config);
  if (!placed.ok()) {
    if (ranks > 1) report_failed_start(id, rank, ranks, placed.status(), Deadline::after(settings::init_timeout()));
    return placed.status();
  }
  // NOLINTNEXTLINE(clang-analyzer-cplusplus.NewDeleteLeaks): the analyzer misses that std::function frees it
  return (new Communicator(ranks, rank, *placed))->start_join([id](Impl& impl) {
    return join(impl, id, join_deadline(impl.config));
  });
}

Result<std::vector<Communicator*>> Communicator::init_all(int ranks, const std::vector<int>& devices, bool host_memory,
                                                          GpuUse gpu_use) {
  THESEUS_TRY(check_size(ranks));
  THESEUS_TRY(start_in_forked_child());
  const Result<UniqueId> id = ranks > 1 ? create_fresh_unique_id() : UniqueId{};
  if (!id.ok()) return id.status();
  std::vector<Communicator*> communicators;
  std::vector<Join> joins;
  for (int rank = 0; rank < ranks; ++rank) {
    CommConfig config;
    config.host_memory = host_memory;
    config.gpu_use = gpu_use;
    if (!host_memory) config.device = devices.empty() ? rank : devices[static_cast<size_t>(rank)];
    Impl& impl = *communicators.emplace_back(new Communicator(ranks, rank, config))->impl_;
    joins.push_back({&impl.state, [&impl, &id] { return join(impl, *id, join_deadline(impl.config)); }});
  }
  Status status = run_joins(joins);
  if (status.ok()) return communicators;
  for (Communicator* communicator : communicators) delete communicator;
  return status;
}

// A child works on the same memory as its parent, whichever thread makes it.
Communicator* Communicator::new_child(int ranks, int rank, const CommConfig* config) const {
  CommConfig own = config != nullptr ? *config : config_;
  const bool found_gpu = follows_buffers() && gpu() >= 0;
  own.device = found_gpu ? gpu() : config_.device;
  own.gpu_use = found_gpu ? GpuUse::Named : config_.gpu_use;
  own.host_memory = config_.host_memory;
  return new Communicator(ranks, rank, own);
}

Result<Communicator*> Communicator::split(int color, int key, const CommConfig* config) {
  if (color < -1) {
    return Status::argument("split color " + std::to_string(color) +
                            " is negative: use NCCL_SPLIT_NOCOLOR (-1) to stay out");
  }
  THESEUS_TRY(impl_->control.derivable());
  const auto join = [&parent = *impl_, color, key](Impl& child) { return join_split(child, parent, color, key); };
  if (color >= 0) return new_child(1, 0, config)->start_join(join);
  // This rank takes part in the exchange, with a child that lives only that long.
  const std::shared_ptr<Communicator> child(new_child(1, 0, config), [](Communicator* unused) { delete unused; });
  if (blocking() && group_depth() > 0) {
    group_add({&child->impl_->state, [join, child] { return join(*child->impl_); }});
  } else {
    THESEUS_TRY(join(*child->impl_));
  }
  return nullptr;
}

Result<Communicator*> Communicator::shrink(const std::vector<int>& excluded, const CommConfig* config, bool abort) {
  THESEUS_TRY(impl_->state.stamp().check());
  std::unordered_set<int> out;
  for (const int rank : excluded) {
    if (rank < 0 || rank >= ranks_)
      return Status::argument("rank " + std::to_string(rank) + " to exclude does not exist");
    if (!out.insert(rank).second) return Status::argument("rank " + std::to_string(rank) + " is excluded twice");
  }
  if (out.contains(rank_))
    return Status::argument("an excluded rank must not call shrink (this is rank " + std::to_string(rank_) + ")");
  if (abort) {
    // Ranks that still wait for this one get the original cause, if it is known.
    const std::optional<Departures::Entry> lost = impl_->departed.first_abnormal();
    (void)impl_->control.stop(
        lost.has_value() ? lost->message : own_rank_name(rank_) + " aborted its calls to shrink the communicator",
        Status::usage("this communicator was shrunk with abort"));
    stop_companions(*impl_, Status::usage("this communicator was shrunk with abort"),
                    "aborted its calls to shrink the communicator");
    impl_->queue.close_links();
  } else {
    THESEUS_TRY(impl_->control.derivable());
  }
  std::vector<int> survivors;
  int own = 0;
  for (int rank = 0; rank < ranks_; ++rank) {
    if (rank == rank_) own = static_cast<int>(survivors.size());
    if (!out.contains(rank)) survivors.push_back(rank);
  }
  const int generation = impl_->children.next_shrink();
  Communicator* const made = new_child(static_cast<int>(survivors.size()), own, config);
  // NOLINTNEXTLINE(clang-analyzer-cplusplus.NewDeleteLeaks): the analyzer misses that std::function frees it
  return made->start_join([&parent = *impl_, survivors, generation](Impl& child) {
    return join_shrink(child, parent, survivors, generation);
  });
}

Result<UniqueId> Communicator::create_grow_id() {
  THESEUS_TRY(impl_->state.stamp().check());
  return impl_->children.create_grow_id();
}

Result<Communicator*> Communicator::grow(int ranks, const UniqueId* id, const CommConfig* config) {
  if (ranks <= ranks_) {
    return Status::argument("a communicator of " + std::to_string(ranks_) + " ranks cannot grow to " +
                            std::to_string(ranks) + ": nRanks must be above the present number");
  }
  THESEUS_TRY(impl_->control.derivable());
  const std::optional<UniqueId> passed = id == nullptr ? std::nullopt : std::optional(*id);
  const std::optional<UniqueId> created = impl_->children.take_grow_id();
  // NOLINTNEXTLINE(clang-analyzer-cplusplus.NewDeleteLeaks): the analyzer misses that std::function frees it
  return new_child(ranks, rank_, config)->start_join([&parent = *impl_, passed, created](Impl& child) {
    return join_grow(child, parent, passed, created);
  });
}

Status Communicator::finalize() {
  THESEUS_TRY(impl_->state.stamp().check());
  if (impl_->state.phase() == Phase::Finalized) return Status::usage("this communicator was finalized before");
  const Status status = leave(*impl_, "finalized its communicator");
  Communicator* const companion = impl_->companion.load();
  Status of_companion = companion == nullptr ? Status() : companion->finalize();
  THESEUS_TRY(status);
  return of_companion.ok() && impl_->real_nccl != nullptr ? finalize_nccl(*impl_) : std::move(of_companion);
}

Status Communicator::destroy(Communicator* communicator) {
  if (communicator == nullptr) return {};
  if (!unregister(communicator)) return not_live();
  if (communicator->impl_->state.stamp().inherited()) return {};
  Impl& impl = *communicator->impl_;
  const bool failed_before = impl.state.failed();  // then the caller has had the error already
  Status status =
      impl.state.phase() == Phase::Finalized ? impl.queue.drain() : leave(impl, "destroyed its communicator");
  impl.queue.stop();
  // After a failure the real NCCL is aborted instead, because it would wait for its kernels.
  if (status.ok() && !impl.state.failed() && impl.real_nccl != nullptr) status = impl.real_nccl->destroy();
  if (Status of_companion = destroy(impl.companion.exchange(nullptr)); status.ok()) status = std::move(of_companion);
  delete communicator;
  return failed_before ? Status() : status;
}

Status Communicator::abort(Communicator* communicator) {
  if (communicator == nullptr) return {};
  if (!unregister(communicator)) return not_live();
  if (communicator->impl_->state.stamp().inherited()) return {};
  Impl& impl = *communicator->impl_;
  communicator->abort_kernels();
  impl.state.abort();
  impl.state.set_failure(Status::usage("this communicator was aborted"));
  const auto announce = [&impl] {
    impl.control.announce_departure(Departure::Kind::Abnormal, "aborted its communicator");
  };
  announce();  // also ends the exchange of a split
  impl.queue.stop();
  impl.queue.close_links();
  announce();  // for a join that has ended meanwhile
  delete communicator;
  return {};
}

void Communicator::abort_kernels() {
  if (impl_->state.stamp().inherited()) return;
  if (impl_->state.phase() == Phase::Ready) {
    impl_->executor->drain(Deadline::after(kAbortDrainSeconds));
    impl_->executor->abort_work();
  }
  if (RealComm* const real = impl_->joined_nccl(); real != nullptr) real->begin_abort();
  if (Communicator* const companion = impl_->companion.load(); companion != nullptr) companion->abort_kernels();
}

Status Communicator::suspend(std::function<void(const Status&)> done) {
  return change_memory(impl_->gpu_side(), &Executor::suspend, &RealComm::suspend, std::move(done));
}

Status Communicator::resume(std::function<void(const Status&)> done) {
  return change_memory(impl_->gpu_side(), &Executor::resume, &RealComm::resume, std::move(done));
}

bool Communicator::register_buffer(const void* data, size_t bytes) {
  Impl& side = impl_->gpu_side();
  Executor* const executor = side.joined_executor();
  // A call on host memory holds the lock for as long as it waits.
  if (executor == nullptr || executor->synchronous()) return false;
  const std::lock_guard lock(side.queue.running());
  return executor->register_buffer(data, bytes);
}

void Communicator::deregister_buffer(const void* data) {
  Impl& side = impl_->gpu_side();
  const std::lock_guard lock(side.queue.running());
  side.executor->deregister_buffer(data);
}

DeviceBytes Communicator::device_bytes() const {
  constexpr int kSuspendable = 0, kPersistent = 2;  // ncclCommMemStat_t
  const Impl& side = impl_->gpu_side();
  const Executor* const executor = side.joined_executor();
  DeviceBytes bytes = executor == nullptr ? DeviceBytes{} : executor->device_bytes();
  if (RealComm* const real = side.joined_nccl(); real != nullptr) {
    bytes.suspendable += real->memory_statistic(kSuspendable);
    bytes.persistent += real->memory_statistic(kPersistent);
  }
  return bytes;
}

Status Communicator::revoke() {
  THESEUS_TRY(impl_->state.stamp().check());
  THESEUS_TRY(impl_->control.revoke());
  if (RealComm* const real = impl_->joined_nccl(); real != nullptr) real->begin_abort();
  Communicator* const companion = impl_->companion.load();
  return companion == nullptr ? Status() : companion->revoke();
}

void Communicator::stop(const Status& why, const std::string& how) {
  if (impl_->state.stamp().inherited()) return;
  (void)impl_->control.stop(own_rank_name(rank_) + " " + how, why);
  stop_companions(*impl_, why, how);
}

}  // namespace theseus
