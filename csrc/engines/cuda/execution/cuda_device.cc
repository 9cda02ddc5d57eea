#include "engines/cuda/execution/cuda_device.h"

#include <algorithm>
#include <cstring>
#include <new>
#include <utility>

#include "base/env.h"
#include "base/wire.h"

namespace theseus {
namespace {

constexpr size_t kLinksPerTable = 1024;

}  // namespace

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
  generates_ = settings::kernels() == "generated";
  Result<cuda::Stream> stream = driver_.create_stream(ordinal());
  if (!stream.ok()) return stream.status();
  stream_ = *stream;
  Result<void*> control = retired_.allocate_pinned(sizeof(Control));
  if (!control.ok()) return control.status();
  control_ = new (*control) Control{};
  Result<DeviceMemory> finished = zeroed(size_t{kMaxCudaBlocks} * device::kFinishedStride * sizeof(device::U64));
  if (!finished.ok()) return finished.status();
  finished_ = std::move(*finished);
  device::Progress progress{};
  progress.finished = static_cast<device::U64*>(finished_.get());
  Result<DeviceMemory> uploaded = upload(&progress, sizeof progress, Lifetime::Communicator);
  if (!uploaded.ok()) return uploaded.status();
  progress_ = std::move(*uploaded);
  return {};
}

CudaDevice::~CudaDevice() {
  if (proxy_ != nullptr) proxy_->stop();
  retired_.add_pinned(control_);
  if (stream_ != nullptr) (void)driver_.destroy_stream(ordinal(), stream_);
}

Status CudaDevice::copy_now(void* to, const void* from, size_t bytes) {
  THESEUS_TRY(driver_.copy(ordinal(), to, from, bytes, stream_));
  return driver_.synchronize(ordinal(), stream_);
}

Result<DeviceMemory> CudaDevice::upload(const void* data, size_t bytes, Lifetime lifetime) {
  Result<DeviceMemory> memory = allocate(bytes, lifetime);
  if (!memory.ok() || bytes == 0) return memory;
  THESEUS_TRY(copy_now(memory->get(), data, bytes));
  return memory;
}

Result<DeviceMemory> CudaDevice::zeroed(size_t bytes) {
  Result<DeviceMemory> memory = allocate(bytes, Lifetime::Communicator);
  if (!memory.ok() || bytes == 0) return memory;
  THESEUS_TRY(driver_.fill(ordinal(), memory->get(), 0, bytes, stream_));
  THESEUS_TRY(driver_.synchronize(ordinal(), stream_));
  return memory;
}

Result<device::Link*> CudaDevice::reserve_links(size_t count) {
  if (tables_.empty() || links_used_ + count > kLinksPerTable) {
    Result<DeviceMemory> table = allocate(kLinksPerTable * sizeof(device::Link), Lifetime::Communicator);
    if (!table.ok()) return table.status();
    tables_.push_back(std::move(*table));
    links_used_ = 0;
  }
  return static_cast<device::Link*>(tables_.back().get()) + std::exchange(links_used_, links_used_ + count);
}

// All links of a region reach the GPU in one copy.
Result<const CudaDevice::RegionLinks*> CudaDevice::connect_region(int peer, int region) {
  RegionLinks& links = regions_[{peer, region}];
  if (!links.as_made.empty()) return &links;
  const Result<P2pLinks::Pair> pair = links_->regions(peer, region);
  if (!pair.ok()) return pair.status();
  std::vector<device::Link> made;
  for (int index = 0; index < static_cast<int>(geometry_.channels_of_region(region)); ++index) {
    made.push_back(geometry_.link({region, index}, pair->theirs, pair->own));
    made.push_back(geometry_.link({region, index}, pair->own, pair->theirs));
  }
  const Result<device::Link*> place = links.on_gpu != nullptr ? links.on_gpu : reserve_links(made.size());
  if (!place.ok()) return place.status();
  links.on_gpu = *place;
  THESEUS_TRY(copy_now(links.on_gpu, made.data(), made.size() * sizeof made[0]));
  links.as_made = std::move(made);
  return &links;
}

Result<device::Link*> CudaDevice::near_link(const Connection& connection) {
  const ChannelPlace place = geometry_.place_of_channel(connection.channel);
  const Result<const RegionLinks*> links = connect_region(connection.peer, place.region);
  if (!links.ok()) return links.status();
  const size_t index = 2 * static_cast<size_t>(place.index) + (connection.outgoing ? 1 : 0);
  const std::lock_guard lock(ends_mutex_);
  ends_.push_back({connection.peer, (*links)->as_made[index]});
  return (*links)->on_gpu + index;
}

Result<device::Link*> CudaDevice::far_link(const Connection& connection) {
  Result<device::Link*> link = reserve_links(1);
  if (!link.ok()) return link;
  ProxyOptions options{geometry_.far_slot_bytes(connection.channel >= kLongSlotChannel)};
  if (connection.channel >= kLowLatencyChannel && connection.channel < kLongSlotChannel)
    options.lines = geometry_.lines;
  if (connection.channel >= kTransferChannel && connection.channel < kLowLatencyChannel) {
    options.next_rail = transfer_rails_(connection);
  }
  Result<ProxyEnd*> end = proxy_->connect(connection, std::move(options));
  if (!end.ok()) return end.status();
  far_[connector_of(connection)] = *end;
  const device::Link made = (*end)->link();
  THESEUS_TRY(copy_now(*link, &made, sizeof made));
  const std::lock_guard lock(ends_mutex_);
  ends_.push_back({connection.peer, made});
  return link;
}

Status CudaDevice::connect(const P2pLinks::Exchange& exchange) {
  retired_.sweep();
  THESEUS_TRY(links_->connect(exchange));
  for (const int peer : links_->local_peers()) THESEUS_TRY(connect_region(peer, 0).status());
  for (const auto& [connector, link] : known_) {
    const auto [outgoing, peer, rail, channel] = connector;
    if (!is_far(peer)) THESEUS_TRY(near_link({peer, outgoing, 0, static_cast<int16_t>(channel)}).status());
  }
  return {};
}

// This rank's share of the sum over all ranks: what it has sent inside its host, less what it has received.
Result<int64_t> CudaDevice::unreceived_messages() {
  int64_t messages = 0;
  for (const auto& [key, links] : regions_) {
    std::vector<device::Link> now(links.as_made.size());
    if (!now.empty()) THESEUS_TRY(copy_now(now.data(), links.on_gpu, now.size() * sizeof now[0]));
    for (size_t in = 0; in < now.size(); in += 2)
      messages += static_cast<int64_t>(now[in + 1].messages - now[in].messages);
  }
  return messages;
}

Status CudaDevice::disconnect(const P2pLinks::Exchange& exchange) {
  const Result<int64_t> own = unreceived_messages();
  if (!own.ok()) return own.status();
  const Result<std::vector<std::string>> all = exchange(WireWriter().number(*own).take());
  if (!all.ok()) return all.status();
  int64_t unreceived = 0;
  for (const std::string& text : *all) unreceived += WireReader(text).number<int64_t>();
  if (unreceived != 0) return Status::usage("a rank has sent data that its peer has not received: receive it first");
  {
    const std::lock_guard lock(ends_mutex_);
    std::erase_if(ends_, [this](const End& end) { return !is_far(end.peer); });
  }
  for (auto& [key, links] : regions_) links.as_made.clear();
  return links_->disconnect(exchange);
}

const char* CudaDevice::transport_to(int peer) const {
  if (!links_->is_local(peer)) return nullptr;
  return links_->kind(peer) == RegionKind::Device ? "GPU memory" : "host memory";
}

bool CudaDevice::reaches_local_peers() const {
  return std::ranges::all_of(links_->local_peers(),
                             [this](int peer) { return links_->kind(peer) == RegionKind::Device; });
}

// Rails exist only between hosts.
CudaDevice::Connector CudaDevice::connector_of(const Connection& connection) const {
  return {connection.outgoing, connection.peer, is_far(connection.peer) ? connection.rail : 0, connection.channel};
}

ProxyEnd* CudaDevice::proxy_end(const Connection& connection) const {
  const auto found = far_.find(connector_of(connection));
  return found == far_.end() ? nullptr : found->second;
}

Status CudaDevice::announce(std::span<const ProxyUse> uses, uint64_t micro_batches, cuda::Stream stream) {
  if (uses.empty()) return {};
  Result<cuda::Capture> capture = driver_.capture(ordinal(), stream);
  if (!capture.ok()) return capture.status();
  if (capture->state == cuda::Capture::State::None) {
    proxy_->announce(uses, micro_batches, urgency_);
    return {};
  }
  announcements_.push_back({proxy_.get(), {uses.begin(), uses.end()}, micro_batches, urgency_});
  const auto say = [](void* what) {
    const auto& announcement = *static_cast<const Announcement*>(what);
    announcement.proxy->announce(announcement.uses, announcement.micro_batches, announcement.urgency);
  };
  return driver_.call_host(ordinal(), stream, say, &announcements_.back());
}

Result<device::Link*> CudaDevice::link(const Connection& connection, bool& fresh) {
  const Connector connector = connector_of(connection);
  const auto found = known_.find(connector);
  fresh = found == known_.end();
  if (!fresh) return found->second;
  if (links_ == nullptr) return Status::internal("one rank has no peers");
  Result<device::Link*> link = is_far(connection.peer) ? far_link(connection) : near_link(connection);
  if (link.ok()) known_[connector] = *link;
  return link;
}

std::vector<CudaDevice::End> CudaDevice::ends() const {
  const std::lock_guard lock(ends_mutex_);
  return ends_;
}

}  // namespace theseus
