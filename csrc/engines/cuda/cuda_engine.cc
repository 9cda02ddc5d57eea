#include "engines/cuda/cuda_engine.h"

#include <algorithm>
#include <optional>

#include "base/env.h"
#include "base/os/interrupt.h"
#include "engines/cuda/buffer_check.h"
#include "engines/cuda/device_monitor.h"
#include "engines/cuda/device_opening.h"
#include "engines/cuda/device_staging.h"
#include "engines/cuda/execution/cuda_transfer.h"
#include "engines/cuda/execution/registered_buffers.h"
#include "engines/cuda/proof_buffers.h"
#include "engines/cuda/transfer_rails.h"
#include "engines/device_trace.h"

namespace theseus {
namespace {

class CudaEngine final : public StreamEngine {
 public:
  CudaEngine(const CommParts& parts, ScheduleSource& plans, size_t budget, std::unique_ptr<CudaDevice> device,
             DeviceMemory barrier_byte, std::unique_ptr<BufferLoans> loans)
      : parts_(parts),
        device_(std::move(device)),
        kernels_(CudaKernels::of(device_->driver(), device_->info())),
        execution_(*device_, kernels_),
        transfers_(*device_, kernels_, execution_, static_cast<int>(parts.team.peers.size()), parts.team.topology.rails,
                   parts.team.topology.gpu.max_blocks),
        monitor_(parts, *device_, execution_, transfers_),
        registered_(*device_, parts.team.ranks, std::move(loans)),
        buffer_check_(device_->driver()),
        barrier_byte_(std::move(barrier_byte)),
        staging_(*device_),
        proof_buffers_(*device_, parts.control),
        builder_(parts.team.rank, parts.team.topology.gpu, *device_, kernels_, plans),
        resources_(builder_, budget) {
    if (parts.team.links != nullptr && !parts.team.on_one_host()) start_proxy();
    parts.state.on_failure([&device = *device_] { device.abort(); });  // kernels that wait for peers return
  }

  // Waits for the kernels, which releases their leases. After a failure they do not wait for peers.
  ~CudaEngine() override {
    (void)execution_.settle();
    trace_.reset();
    if (proxy() != nullptr) proxy()->stop();
    if (!parts_.state.failed()) device_->leave();
  }

  bool on_gpu() const override { return !device_->driver().emulated(); }

  // Memory that a graph allocates does not exist while the graph is captured.
  Status check_buffer(const char* name, const void* pointer, void* stream) const override {
    Status status = buffer_check_(name, pointer);
    return status.ok() || can_time(stream) ? status : Status();
  }

  Status poll_failure() override { return monitor_.check(); }

  // The driver is asked only once a rank has left.
  Result<bool> may_be_running() const override {
    if (!parts_.departed.any()) return true;
    const Result<CudaExecution::Unfinished> oldest = execution_.oldest_unfinished();
    if (!oldest.ok()) return oldest.status();
    return oldest->number != 0;
  }

  void drain(const Deadline& deadline) override {
    if (proxy() != nullptr) proxy()->drain(deadline);
  }

  void abort_work() override { device_->abort(); }

  // Graphs keep what they use of the cached memory, and there is no telling how much that is.
  DeviceBytes device_bytes() const override {
    const DevicePool::Bytes pool = device_->pool().bytes();
    const size_t kept = execution_.has_captured() ? pool.cached : 0;
    return {device_->link_bytes() + pool.spare + pool.cached - kept,
            pool.lasting + kept + (proxy() == nullptr ? 0 : proxy()->device_bytes())};
  }

  const char* transport_to(int peer) const override {
    return peer == parts_.team.rank ? nullptr : device_->transport_to(peer);
  }

  ResourceTree& resources() override { return resources_; }
  Status check_plan(const Plan& plan) override { return builder_.check_plan(plan); }
  PlanCheck size_check() override { return builder_.size_check(); }

  bool can_time(void* stream) const override {
    const Result<cuda::Capture> capture = capture_of(static_cast<cuda::Stream>(stream));
    return !capture.ok() || capture->state == cuda::Capture::State::None;  // a failure is for the launch to report
  }

  Status in_call(const std::function<Status()>& call) override {
    OpenCall open{this};
    OpenCall* const outer = std::exchange(open_call_, &open);
    std::optional<Status> outcome;
    const Status entered = on_device([&] { return outcome.emplace(call()); });
    open_call_ = outer;
    return outcome.has_value() ? *outcome : parts_.control.fail(entered);
  }

  Status prepare(const Request& request) override {
    monitor_.record(request.signature());
    return request.plan == nullptr ? Status() : poll_failure();
  }

  Status run(Request& request) override { return run_together({&request, 1}); }

  std::unique_ptr<Batch> new_batch() override;

  Status begin_foreign(std::span<void* const> streams, const std::vector<CallRecord>& calls) override {
    auto* const first = static_cast<cuda::Stream>(streams.front());
    return on_device([&]() -> Status {
      for (void* other : streams.subspan(1)) THESEUS_TRY(begin_on(static_cast<cuda::Stream>(other)));
      const Result<bool> traced = begin_launch(first, calls.front().timed);
      if (!traced.ok()) return traced.status();
      THESEUS_TRY(execution_.admit(0, 0, first));
      tracing_foreign_ = *traced;
      if (*traced) trace_->begin(first, calls);
      return {};
    });
  }

  // The end is recorded on each stream behind that of the one before, so the last record covers them all.
  Status end_foreign(std::span<void* const> streams) override {
    auto* const first = static_cast<cuda::Stream>(streams.front());
    return on_device([&]() -> Status {
      if (tracing_foreign_) trace_->end(first);
      THESEUS_TRY(execution_.end(first, nullptr));
      for (void* other : streams.subspan(1)) {
        THESEUS_TRY(begin_on(static_cast<cuda::Stream>(other)));
        THESEUS_TRY(execution_.end(static_cast<cuda::Stream>(other), nullptr));
      }
      return {};
    });
  }

  CollectiveCall barrier_call() override {
    void* const byte = barrier_byte_.get();
    return {
        .send = byte, .recv = byte, .count = 1, .type = DataType::Uint8, .stream = device_->stream(), .on_gpu = true};
  }

  Status synchronize() override {
    const auto poll = [this](Status& error) {
      const Result<bool> idle = execution_.idle();
      error = idle.ok() ? poll_failure() : idle.status();
      if (!error.ok()) return Advance::Failed;
      return *idle ? Advance::Done : Advance::Blocked;
    };
    // The monitor's thread checks for departed ranks.
    const Status status = WaitLoop(parts_.waiter).run(poll, [](uint64_t) { return Status(); });
    return status.ok() ? status : parts_.control.fail(status);
  }

  void set_urgency(const Urgency& urgency) override { device_->set_urgency(urgency); }

  Status prepare_relays(size_t bytes) override {
    if (relay_scratch_.get() != nullptr) return {};
    Result<DeviceMemory> scratch = device_->allocate(bytes, CudaDevice::Lifetime::Communicator);
    if (scratch.ok()) relay_scratch_ = std::move(*scratch);
    return scratch.status();
  }

  Status prepare_proof(size_t bytes) override { return proof_buffers_.reserve(bytes); }

  bool register_buffer(const void* data, size_t bytes) override { return registered_.add(data, bytes); }

  void deregister_buffer(const void* data) override {
    // Requests hold their buffers until they are known to be done.
    if (execution_.oldest_unfinished().ok()) (void)execution_.collect();
    registered_.remove(data);
  }

  Status suspend() override {
    THESEUS_TRY(synchronize());
    if (parts_.team.links != nullptr) THESEUS_TRY(device_->disconnect(exchange()));
    suspended_ = true;
    proof_buffers_.clear();
    if (!execution_.has_captured()) {
      staging_.clear();
      const size_t budget = resources_.budget();
      resources_.set_budget(0);
      resources_.set_budget(budget);
    }
    device_->pool().free_spare();
    return {};
  }

  Status resume() override {
    const Status status = parts_.team.links == nullptr ? Status() : device_->connect(exchange());
    suspended_ = !status.ok();
    return status.ok() ? status : parts_.control.fail(status);
  }

  void start() override {
    monitor_.start();
    // Creating it waits for a stream, which could later be queued behind a kernel that waits for a peer.
    if (parts_.telemetry.tracing()) start_trace(device_->stream());
  }

  // Like a send on the host, the proxy waits for a receiver that is late.
  Status flush() override {
    for (const uint64_t since = now_ns(); proxy() != nullptr;) {
      const Status flushed = proxy()->flush(Deadline::after(kInterruptPollMs * 1e-3));
      if (flushed.ok()) break;
      THESEUS_TRY(parts_.control.check_alive());
      THESEUS_TRY(flushed.code() == Code::Timeout ? parts_.waiter.check_timeout(now_ns() - since) : flushed);
    }
    return {};
  }

  void close_network() override {
    if (proxy() != nullptr) proxy()->abort();
  }

  void stop() override { monitor_.stop(); }

 private:
  class CudaBatch;
  // What the driver has said during in_call().
  struct OpenCall {
    const CudaEngine* engine;
    cuda::Stream stream = nullptr;
    std::optional<cuda::Capture> capture = std::nullopt;
  };
  static inline thread_local OpenCall* open_call_ = nullptr;

  // The tuner asks, and then the launch.
  Result<cuda::Capture> capture_of(cuda::Stream stream) const {
    OpenCall* const open = open_call_ != nullptr && open_call_->engine == this ? open_call_ : nullptr;
    if (open != nullptr && open->capture.has_value() && open->stream == stream) return *open->capture;
    Result<cuda::Capture> capture = device_->driver().capture(device_->ordinal(), stream);
    if (open != nullptr && capture.ok()) *open = {this, stream, *capture};
    return capture;
  }

  Status begin_on(cuda::Stream stream) {
    const Result<cuda::Capture> capture = capture_of(stream);
    return capture.ok() ? execution_.begin(stream, *capture) : capture.status();
  }

  Proxy* proxy() const { return device_->proxy(); }  // null: all ranks are on one host

  Status on_device(const std::function<Status()>& work) {
    return device_->driver().with_device(device_->ordinal(), work);
  }

  P2pLinks::Exchange exchange() const {
    return [this](const std::string& text) {
      return parts_.control.exchange(text, Deadline::after(parts_.team.settings.init_timeout()));
    };
  }

  // `idle`: as in DeviceTrace.
  void start_trace(cuda::Stream idle) {
    trace_ = std::make_unique<DeviceTrace>(device_->driver(), device_->ordinal(), idle, parts_.telemetry);
  }

  void start_proxy() {
    const auto on_failure = [&control = parts_.control](const Status& why) { (void)control.fail(why); };
    device_->use_proxy(
        std::make_unique<Proxy>(device_->driver(), device_->ordinal(), parts_.team.links->release_network(),
                                device_->geometry().slot_bytes, on_failure),
        [&team = parts_.team](const Connection& connection) { return rails_of_transfers(team, connection); });
    proxy()->follow(parts_.control.departures());
  }

  // Orders `stream` behind the communicator's last launch. Returns whether this launch is traced.
  Result<bool> begin_launch(cuda::Stream stream, bool timed = false) {
    if (suspended_) return Status::usage("this communicator is suspended: resume it first");
    THESEUS_TRY(execution_.collect());
    registered_.poll();
    THESEUS_TRY(begin_on(stream));
    if (execution_.capturing()) return false;
    kernels_.load_compiled(stream);
    if (timed && trace_ == nullptr) start_trace(nullptr);
    if (trace_ != nullptr) trace_->collect();
    return timed || parts_.telemetry.tracing();
  }

  // How many of the first requests can share a launch. Each has a plan.
  size_t count_together(std::span<const Request> requests) const {
    const auto needs_own_launch = [&](const Request& request) {
      return request.padded_count != 0 || request.op.divide || request.timed || request.proof != nullptr ||
             parts_.telemetry.tracing();
    };
    size_t count = 0;
    while (count < std::min<size_t>(requests.size(), device::kMaxGroupedRequests) &&
           requests[count].stream == requests.front().stream && !needs_own_launch(requests[count])) {
      ++count;
    }
    return std::max<size_t>(count, 1);
  }

  Status run_together(std::span<Request> requests) {
    for (const Request& request : requests) parts_.telemetry.first_instruction(request.signature().request);
    parts_.state.expect_poll();
    const Status status = on_device([this, &requests] { return launch(requests); });
    for (const Request& request : requests) {
      if (request.proof != nullptr) continue;
      if (status.ok()) {
        parts_.telemetry.count(request.signature().collective, request.bytes());
      } else {
        parts_.telemetry.count_failure(request.signature().collective);
      }
    }
    return status.ok() ? status : parts_.control.fail(status);
  }

  // What a launch keeps until it is done, besides the lease of its first request.
  struct Held {
    std::vector<ResourceTree::Lease> leases;
    std::vector<std::shared_ptr<RegisteredBuffer>> buffers;
    std::shared_ptr<ProofBuffers::Use> proof;
  };

  const device::U64* views_of(const void* data, size_t bytes, const device::Request& shape, Held& held) {
    // The reader may run straight code, which needs aligned operands.
    if (reinterpret_cast<uintptr_t>(data) % device::kVectorBytes != 0) return nullptr;
    // A reader that stores into Scratch takes the longest chunk's length, so it may read one element past the end.
    constexpr uintptr_t kSmallestPage = 4096;
    const bool ends_page = (reinterpret_cast<uintptr_t>(data) + bytes) % kSmallestPage == 0;
    if (shape.longer != 0 && ends_page) bytes += shape.element;
    std::shared_ptr<RegisteredBuffer> buffer = registered_.find(data, bytes);
    if (buffer == nullptr) return nullptr;
    return static_cast<const device::U64*>(held.buffers.emplace_back(std::move(buffer))->views.get());
  }

  Status fill_call(const Request& request, CudaCall& call, Held& held) {
    call.resources = cuda_resources(request.parts);
    call.binding = request.binding;
    call.scalar_at = request.op.scalar_at;
    if (request.op.scaled && call.scalar_at == nullptr) call.binding.scalar = request.op.scalar;
    if (request.op.divide) call.divide_by = parts_.team.ranks;
    if (request.padded_count != 0) {
      THESEUS_TRY(staging_.enter(request, call.binding, static_cast<cuda::Stream>(request.stream)));
    } else if (call.resources.can_lend()) {
      call.input_views = views_of(request.binding.input, request.input_bytes, call.resources.range->request, held);
      call.output_views = views_of(request.binding.output, request.output_bytes, call.resources.range->request, held);
    }
    const size_t output_blocks = request.output_bytes / size_of(request.binding.type) / request.binding.count;
    call.output_elements = output_blocks * call.binding.count;
    return {};
  }

  static ResourceTree::Lease take_lease(Request& request) {
    return std::move(request.lease).value_or(ResourceTree::Lease());
  }

  Status enqueue(std::span<Request> requests, Held& held) {
    Request& first = requests.front();
    auto* const stream = static_cast<cuda::Stream>(first.stream);
    calls_.assign(requests.size(), {});
    for (size_t i = 0; i < requests.size(); ++i) THESEUS_TRY(fill_call(requests[i], calls_[i], held));
    THESEUS_TRY(execution_.launch(calls_, stream));
    return first.padded_count == 0 ? Status() : staging_.leave(first, calls_.front().binding, stream);
  }

  Status enqueue_proof(Request& request, Held& held) {
    auto* const stream = static_cast<cuda::Stream>(request.stream);
    held.proof = proof_buffers_.use(request.proof);
    for (const bool in_place : request.proof->in_place) {
      THESEUS_TRY(proof_buffers_.enter(*held.proof, in_place, request.binding, stream));
      THESEUS_TRY(enqueue({&request, 1}, held));
      THESEUS_TRY(proof_buffers_.leave(*held.proof, request.binding, stream));
    }
    return {};
  }

  Status launch(std::span<Request> requests) {
    Request& first = requests.front();
    auto* const stream = static_cast<cuda::Stream>(first.stream);
    // Resources that were replaced go as soon as their requests are done; that is worth asking the driver.
    const uint64_t changes = first.lease.has_value() ? first.lease->trail().changes : tree_changes_;
    if (std::exchange(tree_changes_, changes) != changes) THESEUS_TRY(execution_.oldest_unfinished().status());
    const Result<bool> begun = begin_launch(stream, first.timed);
    if (!begun.ok()) return begun.status();
    const bool traced = *begun && first.proof == nullptr;
    if (traced) trace_->begin(stream, {first.record()});
    Held held;
    const Status status = first.proof == nullptr ? enqueue(requests, held) : enqueue_proof(first, held);
    if (traced) trace_->end(stream);
    // Even after a failure, what was queued uses the leases.
    for (Request& request : requests.subspan(1)) held.leases.push_back(take_lease(request));
    const bool holds = !held.leases.empty() || !held.buffers.empty() || held.proof != nullptr;
    const Status ended = execution_.end(stream, take_lease(first), first.binding.tag,
                                        holds ? std::make_shared<Held>(std::move(held)) : nullptr);
    return status.ok() ? ended : status;
  }

  const CommParts parts_;
  const std::unique_ptr<CudaDevice> device_;
  CudaKernels& kernels_;
  CudaExecution execution_;
  CudaTransfers transfers_;
  DeviceMonitor monitor_;
  std::unique_ptr<DeviceTrace> trace_;  // null until a launch is traced or timed
  RegisteredBuffers registered_;
  BufferCheck buffer_check_;
  bool suspended_ = false;
  bool tracing_foreign_ = false;  // between begin_foreign() and end_foreign()
  uint64_t tree_changes_ = 0;     // at the last launch
  DeviceMemory barrier_byte_;
  DeviceMemory relay_scratch_;
  DeviceStaging staging_;
  ProofBuffers proof_buffers_;
  CudaBuilder builder_;
  ResourceTree resources_;
  std::vector<CudaCall> calls_;  // of the launch under way; a member so that a repeated call allocates nothing
};

// A communicator's kernels run one after the other: on every rank first the collectives, as one launch for each
// run of them on one stream, then all transfers as one launch. Relays take a launch for each of their stages.
class CudaEngine::CudaBatch final : public Batch {
 public:
  explicit CudaBatch(CudaEngine& engine) : Batch(engine.parts_), engine_(engine) {}

  std::vector<void*> streams() const override {
    std::vector<void*> all(streams_.begin(), streams_.end());
    for (const Request& request : requests()) all.push_back(request.stream);
    return all;
  }

  Advance advance() override {
    while (!open_requests().empty()) {
      const std::span<Request> together = open_requests().first(engine_.count_together(open_requests()));
      const Status status = engine_.run_together(together);
      for (size_t i = 0; i < together.size(); ++i) pop_request();
      if (!status.ok()) return fail(status);
    }
    const Status status = has_transfers() ? engine_.on_device([this] { return launch_transfers(); }) : Status();
    return status.ok() ? Advance::Done : fail(status);
  }

 private:
  bool has_transfers() const { return stages_.size() > 1 || !stages_.front().empty() || !copies_.empty(); }

  void add_transfer(const PeerTransfer& transfer) override {
    stages_.back().push_back({transfer.sends, transfer.peer, transfer.data, transfer.bytes, transfer.tag.signature});
  }
  void* relay_scratch() const override { return engine_.relay_scratch_.get(); }
  void begin_stage() override { stages_.emplace_back(); }
  void add_copy(void* to, const void* from, size_t bytes) override { copies_.push_back({to, from, bytes}); }
  void add_stream(void* stream) override {
    auto* const added = static_cast<cuda::Stream>(stream);
    if (std::find(streams_.begin(), streams_.end(), added) == streams_.end()) streams_.push_back(added);
  }

  Status begin() override {
    if (!has_transfers()) return {};
    Status ready;
    for (size_t i = 0; i < stages_.size() && ready.ok(); ++i) ready = engine_.transfers_.make_ready(stages_[i]);
    // The other ranks must hear of it, or they would wait in their kernels.
    return ready.ok() ? engine_.poll_failure() : parts().control.fail(ready);
  }

  Status launch_transfers() {
    parts().state.expect_poll();
    const cuda::Stream stream = streams_.front();
    const Result<bool> traced = engine_.begin_launch(stream, transfer_calls().front().timed);
    if (!traced.ok()) return traced.status();
    if (*traced) engine_.trace_->begin(stream, transfer_calls());
    auto held = std::make_shared<std::vector<std::shared_ptr<void>>>(stages_.size());
    Status status;
    for (size_t i = 0; i < stages_.size() && status.ok(); ++i) {
      status = engine_.transfers_.launch(stages_[i], std::exchange(copies_, {}), streams_, (*held)[i]);
    }
    if (*traced) engine_.trace_->end(stream);
    const Status ended = engine_.execution_.end(stream, std::move(held));
    return status.ok() ? ended : status;
  }

  CudaEngine& engine_;
  std::vector<std::vector<CudaTransfer>> stages_{1};
  std::vector<CudaCopy> copies_;
  std::vector<cuda::Stream> streams_;  // of the transfers, each once, in the order of the calls
};

std::unique_ptr<Batch> CudaEngine::new_batch() { return std::make_unique<CudaBatch>(*this); }

// Loading a kernel waits for those that run, which may wait for a peer that waits for this rank's next launch. So none
// is left to its first use.
Status load_kernels(cuda::Driver& driver, const cuda::DeviceInfo& gpu, int ranks) {
  CudaKernels& kernels = CudaKernels::of(driver, gpu);
  THESEUS_TRY(kernels.interpreter().status());
  THESEUS_TRY(kernels.division().status());
  return ranks > 1 ? kernels.transfer().status() : Status();
}

}  // namespace

Status try_cuda_engine(const Team& team, cuda::Driver& driver, int ordinal) {
  const Result<cuda::DeviceInfo> gpu = driver.device_info(ordinal);
  if (!gpu.ok()) return gpu.status();
  THESEUS_TRY(driver.compiler().status());
  THESEUS_TRY(load_kernels(driver, *gpu, team.ranks));
  constexpr size_t kTableBytes = 8 << 20;
  const bool has_local_peers = team.links != nullptr && team.links->local_ranks() > 1;
  const Result<void*> room =
      driver.allocate(ordinal, kTableBytes + (has_local_peers ? CudaGeometry::most_bytes(gpu->memory_bytes) : 0));
  return room.ok() ? driver.release(ordinal, *room) : room.status();
}

Result<std::unique_ptr<StreamEngine>> open_cuda_engine(const CommParts& parts, ScheduleSource& plans, size_t budget,
                                                       cuda::Driver& driver, int ordinal, const Deadline& deadline) {
  Result<std::unique_ptr<CudaDevice>> device = open_device(parts, driver, ordinal, deadline);
  if (!device.ok()) return device.status();
  THESEUS_TRY(load_kernels(driver, (*device)->info(), parts.team.ranks));
  Result<std::unique_ptr<BufferLoans>> loans = open_loans(parts.team, **device);
  if (!loans.ok()) return loans.status();
  Result<DeviceMemory> barrier_byte = (*device)->zeroed(1);
  if (!barrier_byte.ok()) return barrier_byte.status();
  return std::unique_ptr<StreamEngine>(std::make_unique<CudaEngine>(parts, plans, budget, std::move(*device),
                                                                    std::move(*barrier_byte), std::move(*loans)));
}

}  // namespace theseus
