#include "unit/rdma_paths/nccl_buffers.h"

#include <algorithm>

#include "net_plugin/detours.h"
#include "net_plugin/pinned_buffer.h"

namespace theseus::simulated {
namespace {

using Written = NcclBuffer::Written;

constexpr uint64_t kFirstBufferAddress = uint64_t{1} << 60;
constexpr uint64_t kLongestInPcieNs = 90'000'000;

bool is_drained(const Written& write) {
  return write.nic->drains != write.drains || Kernel::get().now() > write.at_ns + kLongestInPcieNs;
}
bool is_near(const NcclBuffer& buffer, const Nic& nic) { return Fabric::get().are_near(*buffer.own, nic); }

// `written` is sorted.
bool covers(const std::vector<Written>& written, uint32_t bytes) {
  uint32_t covered = 0;
  for (const Written& each : written) {
    if (each.begin <= covered) covered = std::max(covered, each.end);
  }
  return covered >= bytes;
}

}  // namespace

NcclBuffer& NcclBuffers::add(const Nic& own, bool on_gpu, bool ll128) {
  return buffers_.emplace_back(
      NcclBuffer{kFirstBufferAddress + buffers_.size() * NcclBuffer::kBytes, &own, on_gpu, ll128});
}

// Null for other memory.
NcclBuffer* NcclBuffers::access(const Nic& nic, uint64_t address, uint32_t bytes) {
  if (address < kFirstBufferAddress) return nullptr;
  NcclBuffer& buffer = buffers_.at((address - kFirstBufferAddress) / NcclBuffer::kBytes);
  require(buffer.label != 0, "a NIC accesses a buffer whose request is done");
  require(address + bytes <= buffer.address + buffer.bytes, "a NIC accesses more than the message");
  require(!buffer.on_gpu || is_near(buffer, nic), "a far NIC reaches a GPU");
  if (&nic != buffer.own) detoured_bytes += bytes;
  return &buffer;
}

Cargo NcclBuffers::read(const Nic& nic, const WorkRequest& request) {
  const auto [address, bytes, key] = request.local;
  if (const NcclBuffer* const buffer = access(nic, address, bytes))
    return {.label = buffer->label, .offset = static_cast<uint32_t>(address - buffer->address)};
  if (address == reinterpret_cast<uintptr_t>(nccl_net::padding_memory(/*receives=*/false).data())) return {};
  const auto pinned = pinned_.find(address);
  if (pinned == pinned_.end()) return Dma::read(nic, request);
  require(bytes == pinned->second.bytes, "a slot holds another piece");
  return {.label = pinned->second.label, .offset = pinned->second.offset};
}

void NcclBuffers::write(const Nic& nic, const WorkRequest& request, const Cargo& cargo) {
  const uint32_t bytes = request.local.length;
  NcclBuffer* const buffer = access(nic, request.remote, bytes);
  if (buffer == nullptr && cargo.label == 0) return Dma::write(nic, request, cargo);
  if (buffer == nullptr) {
    detoured_bytes += bytes;
    pinned_[request.remote] = {cargo.label, cargo.offset, bytes};
    return;
  }
  require(cargo.label == buffer->label && request.remote == buffer->address + cargo.offset, "a buffer gets wrong data");
  const Written write{cargo.offset, cargo.offset + bytes, &nic, nic.drains, Kernel::get().now()};
  const bool has_whole_lines = write.begin % nccl_net::kLineBytes == 0 && write.end % nccl_net::kLineBytes == 0;
  require(!buffer->on_gpu || !buffer->ll128 || has_whole_lines, "a line of LL128 comes in two writes");
  for (const Written& earlier : buffer->written) {
    if (earlier.end > write.begin && write.end > earlier.begin) repeated_bytes += bytes;
  }
  buffer->written.insert(std::ranges::upper_bound(buffer->written, write.begin, {}, &Written::begin), write);
}

void NcclBuffers::deregistered(uint64_t address, size_t bytes) {
  pinned_.erase(pinned_.lower_bound(address), pinned_.lower_bound(address + bytes));
}

void NcclBuffers::check_received(const NcclBuffer& buffer) {
  const auto is_visible = [&](const Written& write) { return !buffer.on_gpu || is_drained(write) || buffer.ll128; };
  require(covers(buffer.written, buffer.bytes), "a receive is done before all its data has come");
  require(std::ranges::all_of(buffer.written, is_visible), "a receive is done and flushed before the GPU sees it");
}

}  // namespace theseus::simulated
