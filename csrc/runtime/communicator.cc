// The calls of a communicator, and the dispatch that all of them share.
#include "runtime/communicator.h"

#include "base/env.h"
#include "engines/plans/load_plan.h"
#include "runtime/group.h"
#include "runtime/impl.h"
#include "runtime/routing.h"
#include "runtime/side_links.h"

namespace theseus {
namespace {

template <class Checked>
std::function<Status()> in_turn(Communicator::Impl& impl, Checked checked) {
  return [&impl, call = std::move(checked)] {
    const std::lock_guard lock(impl.queue.running());
    return impl.runner.run(call);
  };
}

template <class Checked>
std::shared_ptr<Work> enqueue(Communicator::Impl& impl, Result<Checked> checked, uint64_t kind = kNoKindOfCall) {
  if (!checked.ok()) return finished_work(checked.status());
  return impl.queue.submit(in_turn(impl, std::move(*checked)), kind);
}

// Only collectives on host memory have slack: a GPU's result is waited for on a stream, unseen.
template <class Call>
uint64_t kind_of(const Call& call) {
  if constexpr (std::is_same_v<Call, CollectiveCall>) {
    if (!call.on_gpu) return kind_of_call(call.recv, call.count, static_cast<int>(call.collective));
  }
  return kNoKindOfCall;
}

// The call joins this thread's open group, or is queued for the progress thread.
template <class Call>
[[gnu::noinline]] Status defer(Communicator::Impl& impl, const Call& call) {
  const bool grouped = group_depth() > 0;
  auto checked = impl.checker.check(call);
  if (!checked.ok()) return grouped ? group_error(checked.status()) : checked.status();
  if (grouped) return group_add(impl, *checked);
  if (impl.config.blocking) return impl.queue.await(*enqueue(impl, std::move(checked)));
  impl.queue.submit_detached(in_turn(impl, std::move(*checked)));
  return in_progress_status();
}

template <class Call>
Status dispatch_here(Communicator::Impl& impl, const Call& call) {
  if (group_depth() > 0 || !impl.config.blocking || !impl.queue.idle()) [[unlikely]]
    return defer(impl, call);
  const std::lock_guard lock(impl.queue.running());
  return impl.runner.check_and_run(call);
}

template <class Call>
[[gnu::noinline]] Status dispatch_by_buffers(Communicator::Impl& impl, Call call) {
  const Result<Destination> route = destination_of(impl, call);
  if (route.ok() && !route->empty) {
    call.on_gpu = route->on_gpu;
    return dispatch_here(*route->impl, call);
  }
  const Status status = route.ok() ? impl.checker.check(call).status() : route.status();
  return status.ok() || group_depth() == 0 ? status : group_error(status);
}

template <class Call>
Status dispatch(Communicator::Impl& impl, const Call& call) {
  THESEUS_TRY(impl.state.stamp().check());
  if (impl.follows_buffers) [[unlikely]]
    return dispatch_by_buffers(impl, call);
  return dispatch_here(impl, call);
}

template <class Call>
std::shared_ptr<Work> dispatch_async(Communicator::Impl& impl, Call call) {
  if (impl.state.stamp().inherited()) return finished_work(impl.state.stamp().check());
  const Result<Destination> route = impl.follows_buffers ? destination_of(impl, call) : Destination{&impl};
  if (!route.ok()) return finished_work(route.status());
  if (route->empty) return finished_work(impl.checker.check(call).status());
  call.on_gpu = route->on_gpu;
  return enqueue(*route->impl, route->impl->checker.check(call), kind_of(call));
}

// Applies a setting of the caller's to the companion too, now or when there is one.
Status set_on_companion(Communicator::Impl& impl, std::function<Status(Communicator::Impl&)> set) {
  if (!impl.follows_buffers) return {};
  std::unique_lock lock(impl.companion_mutex);
  if (Communicator* const companion = impl.companion.load(); companion != nullptr) {
    lock.unlock();
    return set(Communicator::Impl::of(*companion));
  }
  impl.companion_setup.push_back(std::move(set));
  return {};
}

Result<LoadedPlan> load_on(Communicator::Impl& impl, const std::string& file) {
  return load_plan_file(file, impl.team, impl.control, *impl.plans,
                        [&](const Plan& plan) { return impl.executor->check_plan(plan); });
}

// For collective calls over the control plane, which wait for all queued calls and cannot be queued themselves.
template <class Run>
auto run_alone(Communicator::Impl& impl, const std::string& name, Run run) -> decltype(run()) {
  THESEUS_TRY(impl.state.stamp().check());
  if (group_depth() > 0) return Status::usage(name + " cannot be part of a group");
  THESEUS_TRY(impl.queue.drain());
  const std::lock_guard lock(impl.queue.running());
  THESEUS_TRY(impl.state.usable());
  return run();
}

}  // namespace

// Flattened, because the compiler stops inlining in a unit of this size, and a repeated call is mostly function calls.
[[gnu::flatten]] Status Communicator::submit(const CollectiveCall& call) { return dispatch(*impl_, call); }

Status Communicator::all_to_all_v(const AllToAllVCall& call) { return dispatch(*impl_, call); }

Status Communicator::send(const void* data, size_t count, DataType type, int peer, void* stream) {
  return dispatch(*impl_, PointToPointCall{true, const_cast<void*>(data), count, type, peer, stream});
}

Status Communicator::recv(void* data, size_t count, DataType type, int peer, void* stream) {
  return dispatch(*impl_, PointToPointCall{false, data, count, type, peer, stream});
}

Status Communicator::barrier() {
  THESEUS_TRY(impl_->state.stamp().check());
  return dispatch_here(*impl_, BarrierCall{});
}

std::shared_ptr<Work> Communicator::submit_async(const CollectiveCall& call) { return dispatch_async(*impl_, call); }

std::shared_ptr<Work> Communicator::all_to_all_v_async(const AllToAllVCall& call) {
  return dispatch_async(*impl_, call);
}

std::shared_ptr<Work> Communicator::send_async(const void* data, size_t count, DataType type, int peer) {
  return dispatch_async(*impl_, PointToPointCall{true, const_cast<void*>(data), count, type, peer});
}

std::shared_ptr<Work> Communicator::recv_async(void* data, size_t count, DataType type, int peer) {
  return dispatch_async(*impl_, PointToPointCall{false, data, count, type, peer});
}

std::shared_ptr<Work> Communicator::barrier_async() {
  if (impl_->state.stamp().inherited()) return finished_work(impl_->state.stamp().check());
  return enqueue<BarrierCall>(*impl_, BarrierCall{});
}

Result<LoadedPlan> Communicator::load_plan(const std::string& file) {
  Result<LoadedPlan> loaded = run_alone(*impl_, "load_plan", [&] { return load_on(*impl_, file); });
  if (!loaded.ok()) return loaded;
  // Both must number their plans alike, so a companion that refuses one has failed.
  THESEUS_TRY(set_on_companion(*impl_, [file](Impl& companion) {
    const std::lock_guard lock(companion.queue.running());
    THESEUS_TRY(companion.state.usable());
    const Status status = load_on(companion, file).status();
    return status.ok() ? status : companion.control.fail(status);
  }));
  return loaded;
}

Result<std::vector<std::string>> Communicator::exchange(const std::string& blob) {
  return run_alone(*impl_, "an exchange",
                   [&] { return impl_->control.exchange(blob, Deadline::after(settings::init_timeout())); });
}

bool Communicator::in_progress() const {
  if (impl_->state.stamp().inherited()) return false;
  const Communicator* const companion = impl_->companion.load();
  return !impl_->queue.idle() || (companion != nullptr && companion->in_progress());
}

Status Communicator::failure() const {
  THESEUS_TRY(impl_->state.stamp().check());
  if (impl_->state.failed()) return impl_->state.failure();
  if (const Communicator* const companion = impl_->companion.load(); companion != nullptr)
    THESEUS_TRY(companion->failure());
  Executor* const executor = impl_->joined_executor();
  return executor == nullptr ? Status() : executor->poll_failure();
}

Status Communicator::async_error() const {
  const bool busy = !blocking() && in_progress();  // read first: a call fails before it ends
  THESEUS_TRY(failure());
  if (busy) return in_progress_status();
  if (Impl& other = impl_->gpu_side(); &other != impl_.get()) return other.self.async_error();
  if (RealComm* const real = impl_->joined_nccl(); real != nullptr) THESEUS_TRY(real->async_error());
  // Only NCCL knows whether its kernels need a rank that has left.
  if (impl_->joined_nccl() != nullptr && impl_->team.library == GpuLibrary::Nccl && impl_->last_on_gpu) return {};
  const Executor* const executor = impl_->joined_executor();
  const Result<bool> running = executor == nullptr ? false : executor->may_be_running();
  if (!running.ok()) return running.status();
  // The first poll after a call is about that call, which may have succeeded although a rank is gone.
  if (!*running && !impl_->state.take_expected_poll()) {
    if (const auto lost = impl_->departed.first_abnormal(); lost.has_value()) return Status::remote(lost->message);
  }
  return failure();  // of a kernel that has ended meanwhile
}

Result<int> Communicator::create_premulsum(DataType type, const void* scalar, bool pointed) {
  const Executor* const executor = impl_->joined_executor();
  const bool on_gpu = impl_->follows_buffers
                          ? pointed && cuda::ProgramsGpus::get().locate(scalar).kind == cuda::PointerKind::Device
                          : executor != nullptr && !executor->synchronous();
  return impl_->ops.create_premulsum(type, scalar, pointed && on_gpu);
}

Status Communicator::destroy_op(int op) { return impl_->ops.destroy(op); }

Status Communicator::bind_coflow(CoflowType type) {
  THESEUS_TRY(impl_->state.stamp().check());
  THESEUS_TRY(impl_->priority.bind(type));
  return set_on_companion(*impl_, [type](Impl& companion) { return companion.priority.bind(type); });
}

void Communicator::set_timeout(double seconds) {
  impl_->waiter.set_timeout(seconds);
  (void)set_on_companion(*impl_, [seconds](Impl& companion) {
    companion.waiter.set_timeout(seconds);
    return Status();
  });
}

void Communicator::record_tte(size_t capacity) {
  if (impl_->state.stamp().inherited()) return;
  const std::lock_guard lock(impl_->queue.running());
  impl_->telemetry.record_tte(capacity);
}

std::vector<TteSample> Communicator::take_tte() {
  if (impl_->state.stamp().inherited()) return {};
  const std::lock_guard lock(impl_->queue.running());
  return impl_->telemetry.recorded_tte();
}

std::optional<ContextState> Communicator::context_state() const {
  if (impl_->state.stamp().inherited()) return {};
  if (impl_->state.phase() == Phase::Joining || impl_->context.adaptation() == nullptr) return {};
  return impl_->context.adaptation()->state();
}

Explanation Communicator::explain(Collective collective, size_t count, DataType type, int root) const {
  if (impl_->state.stamp().inherited()) return {};
  if (Impl& other = impl_->gpu_side(); &other != impl_.get()) return other.self.explain(collective, count, type, root);
  if (impl_->state.phase() == Phase::Joining || impl_->selector == nullptr) return {};
  const bool selects = impl_->team.library != GpuLibrary::Nccl && collective != Collective::AllToAllV;
  if (!selects && impl_->real_nccl != nullptr && impl_->last_on_gpu) {
    return {real_nccl_variant().name, "such calls on GPU memory always run on the real NCCL", {}};
  }
  std::unique_lock lock(impl_->queue.running(), std::defer_lock);
  if (impl_->context.adaptation() != nullptr) lock.lock();
  return impl_->selector->explain({.collective = collective, .count = count, .type = type, .root = root},
                                  impl_->runner.next_request());
}

const CommId& Communicator::id() const { return impl_->team.id; }

bool Communicator::on_gpu() const {
  const Impl& side = impl_->gpu_side();
  const Executor* const executor = side.joined_executor();
  return executor != nullptr && (executor->on_gpu() || side.real_nccl != nullptr);
}

int Communicator::gpu() const {
  const Impl& side = impl_->gpu_side();
  if (&side != impl_.get() || on_gpu()) return side.config.device;
  const Result<cuda::Driver*> driver = required_driver(config_.host_memory);
  return driver.ok() && *driver != nullptr ? config_.device : -1;
}

bool Communicator::follows_buffers() const { return impl_->follows_buffers; }

void* Communicator::real_nccl() const {
  RealComm* const real = impl_->gpu_side().joined_nccl();
  return real == nullptr ? nullptr : real->handle();
}

bool Communicator::forwards() const { return impl_->state.phase() != Phase::Joining && impl_->team.uses_real_nccl; }

std::vector<std::string> Communicator::describe_peers() const {
  const Team& team = impl_->team;
  std::vector<std::string> lines;
  for (size_t rank = 0; rank < team.peers.size(); ++rank) {
    const Peer& peer = team.peers[rank];
    std::string line = "rank " + std::to_string(rank) + ": " + peer.host_name + ", process " + std::to_string(peer.pid);
    const Executor* const executor = impl_->joined_executor();
    const char* transport = executor == nullptr ? nullptr : executor->transport_to(static_cast<int>(rank));
    if (transport == nullptr && team.links != nullptr) transport = team.links->transport_to(static_cast<int>(rank));
    if (transport != nullptr) line += std::string(", ") + transport;
    for (const Address& rail : peer.rails) line += ", " + rail.ip_string();
    lines.push_back(line);
  }
  return lines;
}

SideLinks side_links_of(Communicator& communicator) {
  Communicator::Impl& impl = Communicator::Impl::of(communicator);
  return {impl.team.side_links.get(), impl.control.departures().get(), Routes(impl.team, impl.team.side_links.get()),
          &impl.state.side_calls()};
}

}  // namespace theseus
