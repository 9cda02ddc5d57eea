// How the connections between the GPUs of a host are laid out in regions (transport/gpu/link_region.h).
//
// A region has the flags and LL lines of all its channels first, which must start as zeros, and then their slots. A
// channel's part of a rank's region is what the peer writes: its messages, and the count of those that it has taken.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "compiler/codegen/launch_shape.h"
#include "compiler/sliced.h"
#include "kernels/kernel_abi.h"
#include "transport/gpu/ipc_blocks.h"

namespace theseus {

// The first Connection::channel of transfers; plans use lower ones. A transfer's `way` is added to it, and between
// hosts is its rail too.
inline constexpr int kTransferChannel = 1 << 14;
// The same for the connections to other hosts that have lines, and those with long slots (Slicing).
inline constexpr int kLowLatencyChannel = kTransferChannel + 1024;
inline constexpr int kLongSlotChannel = kLowLatencyChannel + kMaxGpuBlocks;
// Region 0, which is there from the start, has the ready channels of plans, and then so many of transfers.
inline constexpr int kReadyWays = 8;
inline constexpr int kFurtherChannels = 16;  // of each other region

struct ChannelPlace {
  int region;
  int index;  // among the region's channels
};

// Equal on all ranks.
struct CudaGeometry {
  uint32_t slot_bytes = 128 << 10;  // multiple of 64
  uint32_t slots = 4;
  uint32_t lines = 1025;               // of an LL slot: 8 KiB of data
  int ready_channels = kMaxGpuBlocks;  // at least kFurtherChannels
  uint32_t short_bytes = UINT32_MAX;   // the most that a short slot has
  bool spans_hosts = false;

  // Long slots, for only as many TBs as the communicator has.
  static CudaGeometry between_hosts(uint32_t slot_bytes, uint32_t short_bytes, int max_blocks) {
    return {.slot_bytes = slot_bytes,
            .ready_channels = std::max(max_blocks, kFurtherChannels),
            .short_bytes = short_bytes,
            .spans_hosts = true};
  }
  uint32_t far_slot_bytes(bool long_slots) const { return long_slots ? slot_bytes : std::min(slot_bytes, short_bytes); }

  ChannelPlace place_of_channel(int channel) const {
    if (channel < ready_channels) return {0, channel};
    const int way = channel - kTransferChannel;
    if (way >= 0 && way < kReadyWays) return {0, ready_channels + way};
    return {channel / kFurtherChannels, channel % kFurtherChannels};
  }
  size_t channels_of_region(int region) const { return region == 0 ? ready_channels + kReadyWays : kFurtherChannels; }

  RegionSize size_of(int region) const {
    const size_t channels = channels_of_region(region);
    return {cuda::exportable_size(slots_at(region) + channels * slots * slot_bytes), slots_at(region)};
  }

  LaunchLimits limits(const Slicing& slicing) const {
    const uint32_t bytes = far_slot_bytes(slicing.long_slots), in_lines = device::longest_ll_message(lines);
    // Between hosts, an LL message also has to fit into a slot.
    return {slicing.slices, bytes, !spans_hosts ? in_lines : slicing.low_latency ? std::min(in_lines, bytes) : 0};
  }

  // Of a rank's first regions for all its peers.
  static uint64_t most_bytes(uint64_t gpu_bytes) { return std::min<uint64_t>(256 << 20, gpu_bytes / 16); }
  // Shortens the slots until the regions for so many peers keep to that.
  void fit(size_t peers, uint64_t gpu_bytes) {
    const size_t each = std::max<size_t>(most_bytes(gpu_bytes) / std::max<size_t>(peers, 1), cuda::kExportBytes);
    while (size_of(0).bytes > each) {
      if (lines * device::kLineBytes > slot_bytes) {
        lines = lines / 2 + 1;
      } else {
        slot_bytes = slot_bytes / 128 * 64;
      }
    }
  }

  // An end of the connection that runs from the rank with region `sender` to the one with region `receiver`.
  device::Link link(const ChannelPlace& place, uint8_t* sender, uint8_t* receiver) const {
    const auto index = static_cast<size_t>(place.index);
    uint8_t* const flags = receiver + index * flag_bytes();
    device::Link link{};
    link.slots = receiver + slots_at(place.region) + index * slots * slot_bytes;
    link.posted = reinterpret_cast<device::U64*>(flags + kPostedAt);
    link.lines = reinterpret_cast<device::U64*>(flags + lines_at());
    link.taken = reinterpret_cast<device::U64*>(sender + index * flag_bytes());
    link.slot_bytes = slot_bytes;
    link.slot_count = slots;
    link.line_count = lines;
    return link;
  }

 private:
  static constexpr size_t kPostedAt = 256;  // behind the count of messages that the peer has taken
  static size_t round_up(size_t bytes, size_t unit = 256) { return (bytes + unit - 1) / unit * unit; }
  size_t lines_at() const { return kPostedAt + round_up(2 * sizeof(uint64_t) * slots); }
  size_t flag_bytes() const { return lines_at() + round_up(size_t{slots} * lines * device::kLineBytes); }
  size_t slots_at(int region) const { return round_up(channels_of_region(region) * flag_bytes(), 4096); }
};

}  // namespace theseus
