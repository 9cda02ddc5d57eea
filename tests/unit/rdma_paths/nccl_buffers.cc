#include "unit/rdma_paths/nccl_buffers.h"

#include <algorithm>

#include "net_plugin/pinned_buffer.h"

namespace theseus::simulated {
namespace {

using Written = NcclBuffer::Written;
using Line = std::array<uint64_t, 16>;  // the last word is the flag

constexpr uint64_t kFirstBufferAddress = uint64_t{1} << 60;
constexpr uint64_t kLongestInPcieNs = 90'000'000;

Line line_of(const Cargo& cargo, bool is_first) {
  Line line;
  line.fill(cargo.ll128 || is_first ? cargo.label : 3 * cargo.label);
  if (cargo.inverted) line.back() = ~line.back();
  return line;
}

std::array<Line*, 2> real_lines(uint64_t address, uint32_t bytes) {
  auto* const first = reinterpret_cast<Line*>(address);  // NOLINT(performance-no-int-to-ptr)
  const size_t lines = bytes / sizeof(Line);
  return {first, first + lines - 1};
}

bool is_drained(const Written& write) {
  return write.nic->drains != write.drains || Kernel::get().now() > write.at_ns + kLongestInPcieNs;
}
bool is_near(const NcclBuffer& buffer, const Nic& nic) { return Fabric::get().are_near(*buffer.own, nic); }

// `written` is sorted.
template <class Counts>
bool covers(const std::vector<Written>& written, uint32_t begin, uint32_t end, const Counts& counts) {
  for (const Written& each : written) {
    if (each.begin <= begin && each.end > begin && counts(each)) begin = each.end;
  }
  return begin >= end;
}

void check_flags(const NcclBuffer& buffer, const Written& write) {
  require(write.begin % sizeof(Line) == 0 && write.end % sizeof(Line) == 0, "a line of LL128 comes in two writes");
  if (write.inverted || is_near(buffer, *write.nic)) return;
  require(covers(buffer.written, write.begin, write.end, is_drained), "the GPU sees a valid flag with stale data");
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
  require(!buffer.on_gpu || far_nics_reach_gpus || is_near(buffer, nic),
          "a NIC beyond NCCL_NET_GDR_LEVEL reaches a GPU");
  if (&nic != buffer.own) detoured_bytes += bytes;
  return &buffer;
}

Cargo NcclBuffers::read(const Nic& nic, const WorkRequest& request) {
  const auto [address, bytes, key] = request.local;
  if (const NcclBuffer* const buffer = access(nic, address, bytes))
    return {.label = buffer->label, .offset = static_cast<uint32_t>(address - buffer->address), .ll128 = buffer->ll128};
  if (address == reinterpret_cast<uintptr_t>(nccl_net::padding_memory(/*receives=*/false).data())) return {};
  const auto pinned = pinned_.find(address);
  if (pinned == pinned_.end()) return Dma::read(nic, request);
  Cargo cargo{.label = pinned->second.label, .offset = pinned->second.offset, .ll128 = pinned->second.ll128};
  if (!require(bytes == pinned->second.bytes, "a slot holds another piece") || bytes < sizeof(Line)) return cargo;
  const auto [first, last] = real_lines(address, bytes);
  cargo.inverted = first->back() != cargo.label;
  require(*first == line_of(cargo, true) && *last == line_of(cargo, last == first),
          "a piece has changed in pinned memory");
  return cargo;
}

void NcclBuffers::write(const Nic& nic, const WorkRequest& request, const Cargo& cargo) {
  const uint32_t bytes = request.local.length;
  NcclBuffer* const buffer = access(nic, request.remote, bytes);
  if (buffer == nullptr && cargo.label == 0) return Dma::write(nic, request, cargo);
  if (buffer == nullptr) {
    detoured_bytes += bytes;
    pinned_[request.remote] = {cargo.label, cargo.offset, bytes, cargo.ll128};
    if (bytes < sizeof(Line)) return;
    const auto [first, last] = real_lines(request.remote, bytes);
    *last = line_of(cargo, false);
    *first = line_of(cargo, true);
    return;
  }
  require(cargo.label == buffer->label && request.remote == buffer->address + cargo.offset, "a buffer gets wrong data");
  const Written write{cargo.offset, cargo.offset + bytes, cargo.inverted, &nic, nic.drains, Kernel::get().now()};
  if (buffer->on_gpu && buffer->ll128) check_flags(*buffer, write);
  for (Written& earlier : buffer->written) {
    if (earlier.end <= write.begin || write.end <= earlier.begin) continue;
    require(earlier.inverted == write.inverted || is_drained(earlier), "writes with different flags may swap");
    earlier.inverted |= write.inverted;
    repeated_bytes += bytes;
  }
  buffer->written.insert(std::ranges::upper_bound(buffer->written, write.begin, {}, &Written::begin), write);
}

void NcclBuffers::deregistered(uint64_t address, size_t bytes) {
  pinned_.erase(pinned_.lower_bound(address), pinned_.lower_bound(address + bytes));
}

void NcclBuffers::check_received(const NcclBuffer& buffer) {
  const auto is_final = [](const Written& write) { return !write.inverted; };
  const auto is_visible = [&](const Written& write) {
    return !buffer.on_gpu || is_drained(write) || (buffer.ll128 && is_near(buffer, *write.nic));
  };
  require(covers(buffer.written, 0, buffer.bytes, is_final), "a receive is done before all its data has come");
  require(std::ranges::all_of(buffer.written, is_visible), "a receive is done and flushed before the GPU sees it");
}

}  // namespace theseus::simulated
