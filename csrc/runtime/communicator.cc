// The calls of a communicator, and the dispatch that all of them share.
#include "runtime/communicator.h"

#include "base/env.h"
#include "engines/device_driver.h"
#include "runtime/group.h"
#include "runtime/impl.h"
#include "runtime/routing.h"
#include "runtime/side_links.h"

namespace theseus {
namespace {

// Under the communicator's lock, as are the next two.
template <class Checked>
Status run_checked(Communicator::Impl& impl, const Checked& call) {
  if constexpr (std::is_same_v<Checked, BarrierCall>) {
    return impl.engines.barrier();
  } else {
    impl.memory_kinds.add(call);
    return impl.memory_kinds.ended(impl.engines.run(&call));
  }
}

template <class Call>
[[gnu::noinline]] Status check_and_run_anew(Communicator::Impl& impl, const Call& call) {
  impl.engines.note_caller();
  const auto checked = impl.checker.check(call);
  return checked.ok() ? run_checked(impl, *checked) : checked.status();
}

template <class Call>
Status check_and_run(Communicator::Impl& impl, const Call& call) {
  if constexpr (std::is_same_v<Call, CollectiveCall>) {
    DataPath* const host = impl.engines.host_path();
    if (host != nullptr && !call.on_gpu && !impl.engines.forwards(call.collective)) [[likely]] {
      THESEUS_TRY(host->begin_call());
      if (Request* const request = host->repeat(call); request != nullptr) [[likely]] {
        impl.memory_kinds.add(call);
        return host->run_collective(*request);
      }
    }
  }
  return check_and_run_anew(impl, call);
}

template <class Checked>
std::function<Status()> in_turn(Communicator::Impl& impl, Checked checked) {
  return [&impl, call = std::move(checked)] {
    const std::lock_guard lock(impl.queue.running());
    return run_checked(impl, call);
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
  impl.engines.note_caller();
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
  return check_and_run(impl, call);
}

template <class Call>
[[gnu::noinline]] Status dispatch_by_buffers(Communicator::Impl& impl, Call call) {
  const Result<Destination> route = destination_of(impl, call);
  if (route.ok() && !route->empty) {
    call.on_gpu = route->on_gpu;
    return dispatch_here(impl, call);
  }
  const Status status = route.ok() ? impl.checker.check(call).status() : route.status();
  if constexpr (std::is_same_v<Call, PointToPointCall>) {
    if (status.ok() && group_depth() > 0 && impl.engines.votes_on(/*on_gpu=*/true)) group_add_empty(impl, call);
  }
  return status.ok() || group_depth() == 0 ? status : group_error(status);
}

template <class Call>
Status dispatch(Communicator::Impl& impl, const Call& call) {
  THESEUS_TRY(impl.state.stamp().check());
  if (impl.engines.follows_buffers()) [[unlikely]]
    return dispatch_by_buffers(impl, call);
  return dispatch_here(impl, call);
}

template <class Call>
std::shared_ptr<Work> dispatch_async(Communicator::Impl& impl, Call call) {
  if (impl.state.stamp().inherited()) return finished_work(impl.state.stamp().check());
  const Result<Destination> route = impl.engines.follows_buffers() ? destination_of(impl, call) : Destination{};
  if (!route.ok()) return finished_work(route.status());
  if (route->empty) return finished_work(impl.checker.check(call).status());
  call.on_gpu = route->on_gpu;
  return enqueue(impl, impl.checker.check(call), kind_of(call));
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
  return run_alone(*impl_, "load_plan", [&] { return impl_->engines.load_plan(file); });
}

Result<std::vector<std::string>> Communicator::exchange(const std::string& blob) {
  return run_alone(*impl_, "an exchange",
                   [&] { return impl_->control.exchange(blob, Deadline::after(config_.settings.init_timeout())); });
}

bool Communicator::in_progress() const {
  return !impl_->state.stamp().inherited() && (!impl_->queue.idle() || *impl_->joining_children > 0);
}

Status Communicator::failure() const {
  THESEUS_TRY(impl_->state.stamp().check());
  return impl_->state.failed() ? impl_->state.failure() : impl_->engines.poll_failure();
}

Status Communicator::async_error() const {
  const bool busy = !blocking() && in_progress();  // read first: a call fails before it ends
  THESEUS_TRY(failure());
  if (busy) return in_progress_status();
  const Result<bool> running = impl_->engines.may_be_running();
  if (!running.ok()) return running.status();
  // The first poll after a call is about that call, which may have succeeded although a rank is gone.
  if (!*running && !impl_->state.take_expected_poll()) {
    if (const auto lost = impl_->departed.first_abnormal(); lost.has_value()) return Status::remote(lost->message);
  }
  return failure();  // of a kernel that has ended meanwhile
}

Result<int> Communicator::create_premulsum(DataType type, const void* scalar, bool pointed) {
  const bool on_gpu = follows_buffers()
                          ? pointed && cuda::ProgramsGpus::get().locate(scalar).kind == cuda::PointerKind::Device
                          : impl_->engines.streams() != nullptr;
  return impl_->ops.create_premulsum(type, scalar, pointed && on_gpu);
}

Status Communicator::destroy_op(int op) { return impl_->ops.destroy(op); }

Status Communicator::bind_coflow(CoflowType type) {
  THESEUS_TRY(impl_->state.stamp().check());
  return impl_->priority.bind(type);
}

void Communicator::set_timeout(double seconds) { impl_->state.set_timeout(seconds); }

void Communicator::record_tte(size_t capacity) {
  if (impl_->state.stamp().inherited() || impl_->engines.first_path() == nullptr) return;
  const std::lock_guard lock(impl_->queue.running());
  impl_->engines.first_path()->parts().telemetry.record_tte(capacity);
}

std::vector<TteSample> Communicator::take_tte() {
  if (impl_->state.stamp().inherited() || impl_->engines.first_path() == nullptr) return {};
  const std::lock_guard lock(impl_->queue.running());
  return impl_->engines.first_path()->parts().telemetry.recorded_tte();
}

std::optional<ContextState> Communicator::context_state() const {
  const DataPath* const path = impl_->engines.first_path();
  if (impl_->state.stamp().inherited() || path == nullptr || path->adaptation() == nullptr) return {};
  return path->adaptation()->state();
}

Explanation Communicator::explain(Collective collective, size_t count, DataType type, int root) const {
  if (impl_->state.stamp().inherited()) return {};
  return impl_->engines.explain({.collective = collective, .count = count, .type = type, .root = root},
                                {impl_->queue.running(), std::defer_lock});
}

const CommId& Communicator::id() const { return impl_->team.id; }

bool Communicator::on_gpu() const { return impl_->engines.on_gpu(); }

int Communicator::gpu() const {
  if (impl_->engines.found_gpu() || on_gpu()) return impl_->engines.device();
  const Result<cuda::Driver*> driver = required_driver(config_.host_memory);
  return driver.ok() && *driver != nullptr ? config_.device : -1;
}

bool Communicator::follows_buffers() const { return impl_->engines.follows_buffers(); }

Status Communicator::join_real_nccl(const std::vector<Communicator*>& communicators, bool& unavailable) {
  std::atomic<bool> on_any{false};
  std::vector<EngineStart> starts;
  for (Communicator* communicator : communicators) {
    Impl& impl = *communicator->impl_;
    if (impl.engines.nccl() != nullptr && !impl.engines.nccl()->comm().lacks_gin()) continue;
    starts.push_back({&impl.engines, [&impl, &on_any] {
                        bool here = false;
                        Status status =
                            run_alone(impl, "joining NCCL", [&] { return impl.engines.start_device_api(here); });
                        if (here) on_any = true;
                        return status;
                      }});
  }
  Status status = run_starts(starts);
  unavailable = on_any;
  return status;
}

RealComm* Communicator::real_nccl() const {
  const NcclEngine* const engine = impl_->engines.nccl();
  return engine == nullptr ? nullptr : &engine->comm();
}

Status Communicator::with_real_nccl(const std::function<Status()>& use) {
  THESEUS_TRY(impl_->queue.drain());
  const std::lock_guard lock(impl_->queue.running());
  return impl_->engines.nccl()->comm().in_context(use);
}

Status Communicator::settle_real_nccl() {
  return impl_->engines.nccl()->comm().settle([this] { return impl_->control.check_alive(); });
}

std::vector<std::string> Communicator::describe_peers() const {
  const Team& team = impl_->team;
  std::vector<std::string> lines;
  for (size_t rank = 0; rank < team.peers.size(); ++rank) {
    const Peer& peer = team.peers[rank];
    std::string line = "rank " + std::to_string(rank) + ": " + peer.host_name + ", process " + std::to_string(peer.pid);
    const StreamEngine* const streams = impl_->engines.streams();
    const char* transport = streams == nullptr ? nullptr : streams->transport_to(static_cast<int>(rank));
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
