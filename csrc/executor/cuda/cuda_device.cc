#include "executor/cuda/cuda_device.h"

#include <cstring>
#include <new>
#include <utility>

#include "base/env.h"

namespace theseus {
namespace {

constexpr size_t kLinksPerTable = 64;

}  // namespace

DeviceMemory::DeviceMemory(DeviceMemory&& other) noexcept
    : driver_(other.driver_),
      device_(other.device_),
      memory_(std::exchange(other.memory_, nullptr)),
      bytes_(std::exchange(other.bytes_, 0)) {}

DeviceMemory& DeviceMemory::operator=(DeviceMemory&& other) noexcept {
  std::swap(driver_, other.driver_);
  std::swap(device_, other.device_);
  std::swap(memory_, other.memory_);
  std::swap(bytes_, other.bytes_);
  return *this;
}

Result<DeviceMemory> DeviceMemory::allocate(cuda::Driver& driver, int device, size_t bytes) {
  DeviceMemory memory;
  if (bytes == 0) return memory;
  Result<void*> allocated = cuda::DeferredFreeList::of(driver, device).allocate(bytes);
  if (!allocated.ok()) return allocated.status();
  memory.driver_ = &driver;
  memory.device_ = device;
  memory.memory_ = *allocated;
  memory.bytes_ = bytes;
  return memory;
}

void DeviceMemory::reset() {
  if (memory_ != nullptr) cuda::DeferredFreeList::of(*driver_, device_).add_memory(memory_);
  memory_ = nullptr;
  bytes_ = 0;
}

Result<std::unique_ptr<CudaDevice>> CudaDevice::open(cuda::Driver& driver, int ordinal, const CudaGeometry& geometry,
                                                     std::unique_ptr<P2pLinks> links, const DeviceSharers& sharers) {
  Result<cuda::DeviceInfo> info = driver.device_info(ordinal);
  if (!info.ok()) return info.status();
  auto device = std::unique_ptr<CudaDevice>(new CudaDevice(driver, *info, geometry, sharers));
  device->links_ = std::move(links);
  THESEUS_TRY(device->prepare());
  return device;
}

Status CudaDevice::prepare() {
  const std::string kernels = settings::kernels();
  generates_ = kernels == "generated" || (kernels != "interpreted" && !driver_.emulated());
  Result<cuda::Stream> stream = driver_.create_stream(ordinal());
  if (!stream.ok()) return stream.status();
  stream_ = *stream;
  Result<void*> control = driver_.allocate_pinned(sizeof(Control));
  if (!control.ok()) return control.status();
  control_ = new (*control) Control{};
  Result<DeviceMemory> finished = zeroed(size_t{kMaxCudaBlocks} * device::kFinishedStride * sizeof(device::U64));
  if (!finished.ok()) return finished.status();
  finished_ = std::move(*finished);
  device::Progress progress{};
  progress.finished = static_cast<device::U64*>(finished_.get());
  Result<DeviceMemory> uploaded = upload(&progress, sizeof progress);
  if (!uploaded.ok()) return uploaded.status();
  progress_ = std::move(*uploaded);
  return {};
}

CudaDevice::~CudaDevice() {
  if (proxy_ != nullptr) proxy_->stop();
  if (control_ != nullptr) {
    retired_.add([&driver = driver_, control = control_] { (void)driver.release_pinned(control).ok(); });
  }
  if (stream_ != nullptr) (void)driver_.destroy_stream(ordinal(), stream_);
}

Status CudaDevice::copy_now(void* to, const void* from, size_t bytes) {
  THESEUS_TRY(driver_.copy(ordinal(), to, from, bytes, stream_));
  return driver_.synchronize(ordinal(), stream_);
}

Result<DeviceMemory> CudaDevice::upload(const void* data, size_t bytes) {
  Result<DeviceMemory> memory = DeviceMemory::allocate(driver_, ordinal(), bytes);
  if (!memory.ok() || bytes == 0) return memory;
  THESEUS_TRY(copy_now(memory->get(), data, bytes));
  return memory;
}

Result<DeviceMemory> CudaDevice::zeroed(size_t bytes) {
  Result<DeviceMemory> memory = DeviceMemory::allocate(driver_, ordinal(), bytes);
  if (!memory.ok() || bytes == 0) return memory;
  THESEUS_TRY(driver_.fill(ordinal(), memory->get(), 0, bytes, stream_));
  THESEUS_TRY(driver_.synchronize(ordinal(), stream_));
  return memory;
}

// The receiver's block holds the slots, lines and posted words; the sender's holds the count of consumed messages.
Result<device::Link> CudaDevice::describe(const Connection& connection) {
  if (links_ == nullptr) return Status::internal("one rank has no peers");
  if (is_far(connection.peer)) return describe_far(connection);
  Result<void*> own = links_->own_block(connection.peer, connection.channel);
  if (!own.ok()) return own.status();
  Result<void*> theirs = links_->peer_block(connection.peer, connection.channel);
  if (!theirs.ok()) return theirs.status();
  auto* const receiver = static_cast<uint8_t*>(connection.outgoing ? *theirs : *own);
  auto* const sender = static_cast<uint8_t*>(connection.outgoing ? *own : *theirs);
  device::Link link{};
  link.slots = receiver + geometry_.slots_at();
  link.posted = reinterpret_cast<device::U64*>(receiver + geometry_.posted_at());
  link.lines = reinterpret_cast<device::U64*>(receiver + geometry_.lines_at());
  link.taken = reinterpret_cast<device::U64*>(sender);
  link.slot_bytes = geometry_.slot_bytes;
  link.slot_count = geometry_.slots;
  link.line_count = geometry_.lines;
  return link;
}

Result<device::Link> CudaDevice::describe_far(const Connection& connection) {
  Result<ProxyEnd*> end = proxy_->connect(connection);
  if (!end.ok()) return end.status();
  far_[connector_of(connection)] = *end;
  return (*end)->link();
}

// Rails exist only between hosts.
CudaDevice::Connector CudaDevice::connector_of(const Connection& connection) const {
  return {connection.outgoing, connection.peer, is_far(connection.peer) ? connection.rail : 0, connection.channel};
}

ProxyEnd* CudaDevice::proxy_end(const Connection& connection) const {
  const auto found = far_.find(connector_of(connection));
  return found == far_.end() ? nullptr : found->second;
}

Status CudaDevice::announce(const std::vector<ProxyUse>& uses, uint64_t micro_batches, cuda::Stream stream) {
  if (uses.empty()) return {};
  Result<cuda::Capture> capture = driver_.capture(ordinal(), stream);
  if (!capture.ok()) return capture.status();
  if (capture->state == cuda::Capture::State::None) {
    proxy_->announce(uses, micro_batches);
    return {};
  }
  announcements_.push_back({proxy_.get(), uses, micro_batches});
  const auto say = [](void* what) {
    const auto& announcement = *static_cast<const Announcement*>(what);
    announcement.proxy->announce(announcement.uses, announcement.micro_batches);
  };
  return driver_.call_host(ordinal(), stream, say, &announcements_.back());
}

Result<device::Link*> CudaDevice::link(const Connection& connection, bool& fresh) {
  const Connector connector = connector_of(connection);
  const auto found = known_.find(connector);
  fresh = found == known_.end();
  if (!fresh) return found->second;
  Result<device::Link> description = describe(connection);
  if (!description.ok()) return description.status();
  if (links_used_ == tables_.size() * kLinksPerTable) {
    Result<DeviceMemory> table = zeroed(kLinksPerTable * sizeof(device::Link));
    if (!table.ok()) return table.status();
    tables_.push_back(std::move(*table));
  }
  auto* const link =
      static_cast<device::Link*>(tables_[links_used_ / kLinksPerTable].get()) + links_used_ % kLinksPerTable;
  THESEUS_TRY(copy_now(link, &*description, sizeof *description));
  ++links_used_;
  known_[connector] = link;
  const std::lock_guard lock(ends_mutex_);
  ends_.push_back({connection.peer, connection.outgoing, *description});
  return link;
}

std::vector<CudaDevice::End> CudaDevice::ends() const {
  const std::lock_guard lock(ends_mutex_);
  return ends_;
}

}  // namespace theseus
