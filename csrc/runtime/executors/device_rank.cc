#include "runtime/executors/device_rank.h"

#include <algorithm>

#include "base/env.h"
#include "runtime/impl.h"

namespace theseus {

Result<cuda::Driver*> device_driver() {
  const std::string kind = settings::device();
  if (kind != "cuda" && kind != "cuda-emu") return static_cast<cuda::Driver*>(nullptr);
  return cuda::driver();
}

Result<cuda::Driver*> device_driver(const CommConfig& config) {
  if (config.host_memory) return static_cast<cuda::Driver*>(nullptr);
  return device_driver();
}

Result<int> device_of_thread() {
  Result<cuda::Driver*> driver = device_driver();
  if (!driver.ok()) return driver.status();
  if (*driver == nullptr) return -1;
  return (*driver)->current_device();
}

namespace {

DeviceSharers sharers_of(const CommId& communicator, const std::vector<Peer>& peers, const Topology& topology,
                         int rank) {
  if (peers.empty()) return {};
  const auto own = static_cast<size_t>(rank);
  DeviceSharers sharers{communicator, 0, 0};
  for (size_t other = 0; other < peers.size(); ++other) {
    const bool here = topology.host_of_rank[other] == topology.host_of_rank[own];
    if (!here || peers[other].device_uuid != peers[own].device_uuid) continue;
    ++sharers.ranks;
    if (peers[other].process == peers[own].process) ++sharers.here;
  }
  return sharers;
}

Status check_kinds(const std::vector<Peer>& peers, int rank) {
  const std::string& own = peers[static_cast<size_t>(rank)].device;
  for (size_t other = 0; other < peers.size(); ++other) {
    if (peers[other].device == own) continue;
    return Status::usage("rank " + std::to_string(other) + " works on " + peers[other].device + ", rank " +
                         std::to_string(rank) + " on " + own +
                         ": THESEUS_DEVICE must be the same on all ranks, and so must host_memory");
  }
  return {};
}

}  // namespace

Result<std::unique_ptr<DeviceRank>> DeviceRank::open(const CommId& communicator, int rank,
                                                     const std::vector<Peer>& peers, const Topology& topology,
                                                     const CommConfig& config, size_t slot_bytes,
                                                     std::shared_ptr<Departures> departures) {
  if (!peers.empty()) THESEUS_TRY(check_kinds(peers, rank));
  Result<cuda::Driver*> driver = device_driver(config);
  if (!driver.ok()) return driver.status();
  if (*driver == nullptr) return std::unique_ptr<DeviceRank>();
  const int ordinal = config.device;
  CudaGeometry geometry;
  if (slot_bytes != 0) geometry.slot_bytes = static_cast<uint32_t>(slot_bytes);
  // Both ends of a connection speak one protocol, and the proxy's only knows slots.
  if (summary_of(topology).hosts > 1) geometry.lines = 0;
  std::unique_ptr<P2pLinks> links;
  if (!peers.empty()) {
    std::vector<P2pPeer> others;
    for (size_t other = 0; other < peers.size(); ++other) {
      const bool here = topology.host_of_rank[other] == topology.host_of_rank[static_cast<size_t>(rank)];
      others.push_back({peers[other].process, peers[other].host_name, peers[other].unix_name, here});
    }
    Result<std::unique_ptr<P2pLinks>> opened =
        P2pLinks::open(communicator, rank, **driver, ordinal, std::move(others), geometry.block_bytes(), departures);
    if (!opened.ok()) return opened.status();
    links = std::move(*opened);
  }
  Result<std::unique_ptr<CudaDevice>> device =
      CudaDevice::open(**driver, ordinal, geometry, std::move(links), sharers_of(communicator, peers, topology, rank));
  if (!device.ok()) return device.status();
  auto made = std::make_unique<DeviceRank>();
  made->rank_ = rank;
  made->device_ = std::move(*device);
  made->departures_ = std::move(departures);
  made->stuck_kernels_ = std::make_unique<CudaDepartures>(*made->device_);
  made->kernels_ = &CudaKernels::of(**driver, made->device_->info());
  made->execution_ = std::make_unique<CudaExecution>(*made->device_, *made->kernels_);
  made->transfers_ = std::make_unique<CudaTransfers>(*made->device_, *made->kernels_, *made->execution_,
                                                     static_cast<int>(peers.size()), topology.rails);
  Result<DeviceMemory> byte = made->device_->zeroed(1);
  if (!byte.ok()) return byte.status();
  made->barrier_ = std::move(*byte);
  return made;
}

DeviceRank::~DeviceRank() = default;

void DeviceRank::use_network(std::unique_ptr<MultiRail> network, std::function<void(const Status&)> on_failure) {
  device_->use_proxy(std::make_unique<Proxy>(device_->driver(), device_->ordinal(), std::move(network),
                                             device_->geometry().slot_bytes, std::move(on_failure)));
  device_->proxy()->follow(departures_);
}

void DeviceRank::set_urgency(const Urgency& urgency) {
  if (device_->proxy() != nullptr) device_->proxy()->set_urgency(urgency);
}

Status DeviceRank::flush(const Deadline& deadline) {
  return device_->proxy() == nullptr ? Status() : device_->proxy()->flush(deadline);
}

void DeviceRank::drain(const Deadline& deadline) {
  if (device_->proxy() != nullptr) device_->proxy()->drain(deadline);
}

void DeviceRank::close_network() {
  if (device_->proxy() != nullptr) device_->proxy()->abort();
}

void DeviceRank::close() {
  (void)execution_->settle();
  trace_.reset();
  if (device_->proxy() != nullptr) device_->proxy()->stop();
}

DeviceRank::Fault DeviceRank::fault() const {
  const uint64_t word = device_->fault();  // read once: a kernel may report between two looks
  switch (device::fault_of(word)) {
    case device::Fault::None: return {};
    case device::Fault::WrongKernel: return {Status::internal("a kernel was given a request of another kind")};
    case device::Fault::OtherTransfer: return {transfers_->fault(word), false, transfers_->missed_rank(word)};
    default:
      return {Status::usage("mismatched calls: rank " + std::to_string(rank_) +
                            " got a message of another call: all ranks must make the same calls, and replay CUDA "
                            "graphs, in the same order"),
              true, stuck_kernels_->marked()};
  }
}

// A kernel that follows a pointer into ordinary memory takes the whole process down with it.
Status DeviceRank::check_buffer(const char* name, const void* pointer) const {
  Result<cuda::PointerInfo> info = device_->driver().pointer_info(pointer);
  if (!info.ok()) return info.status();
  if (info->kind != cuda::PointerKind::Unregistered) return {};
  return Status::argument(std::string(name) +
                          " is no memory of a GPU, nor pinned: THESEUS_DEVICE=host is for host "
                          "memory");
}

Status DeviceRank::make_ready(const Request& request) {
  if (!request.op.divide || request.output_bytes == 0) return {};
  return kernels_->division(request.binding.type).status();
}

Status DeviceRank::launch(Request& request, ResourceTree::Lease lease, void* stream, int ranks) {
  auto* const queue = static_cast<cuda::Stream>(stream);
  THESEUS_TRY(execution_->collect());
  THESEUS_TRY(execution_->begin(queue));
  const bool traced = trace_ != nullptr && !execution_->capturing();
  if (traced) trace_->begin(queue, request.binding.tag.signature, request.bytes(), request.plan->name);
  CudaCall call;
  call.resources = cuda_resources(lease);
  call.binding = request.binding;
  call.scalar_at = request.op.scalar_at;
  if (request.op.scaled && call.scalar_at == nullptr) call.binding.scalar = request.op.scalar;
  if (request.op.divide) call.divide_by = ranks;
  const bool padded = request.padded_count != 0;
  if (padded) THESEUS_TRY(enter(request, call.binding, queue));
  call.output_elements = request.output_bytes / size_of(request.binding.type) / (padded ? request.binding.count : 1) *
                         (padded ? request.padded_count : 1);
  Status status = execution_->launch(call, queue);
  if (status.ok() && padded) status = leave(request, call.binding, queue);
  if (traced) trace_->end(queue);
  // Whatever was queued uses the lease.
  const Status ended = execution_->end(queue, std::move(lease), request.binding.tag);
  return status.ok() ? ended : status;
}

Status DeviceRank::enter(const Request& request, Binding& staged, cuda::Stream stream) {
  const Staging& staging = *request.plan->staging;
  const size_t bytes = staging.bytes(request.binding, request.padded_count);
  if (staging_.empty() || staging_.back().bytes() < bytes) {
    Result<DeviceMemory> memory = DeviceMemory::allocate(device_->driver(), device_->ordinal(), bytes);
    if (!memory.ok()) return memory.status();
    staging_.push_back(std::move(*memory));
  }
  auto* const memory = static_cast<uint8_t*>(staging_.back().get());
  THESEUS_TRY(device_->driver().fill(device_->ordinal(), memory, 0, bytes, stream));
  staged = staging.place(staged, request.padded_count, memory);
  return copy_blocks(request, staged, /*in=*/true, stream);
}

Status DeviceRank::leave(const Request& request, const Binding& staged, cuda::Stream stream) {
  return copy_blocks(request, staged, /*in=*/false, stream);
}

Status DeviceRank::copy_blocks(const Request& request, const Binding& staged, bool in, cuda::Stream stream) {
  const Binding& user = request.binding;
  const size_t element = size_of(user.type);
  const size_t block = user.count * element;
  const size_t padded = request.padded_count * element;
  const auto blocks = static_cast<size_t>(in ? request.plan->staging->blocks().input_blocks
                                             : request.plan->staging->blocks().output_blocks);
  for (size_t b = 0; b < blocks; ++b) {
    void* const to = in ? static_cast<uint8_t*>(const_cast<void*>(staged.input)) + b * padded
                        : static_cast<uint8_t*>(user.output) + b * block;
    const void* const from = in ? static_cast<const uint8_t*>(user.input) + b * block
                                : static_cast<const uint8_t*>(staged.output) + b * padded;
    THESEUS_TRY(device_->driver().copy(device_->ordinal(), to, from, block, stream));
  }
  return {};
}

}  // namespace theseus
