#include "compiler/codegen/launch_shape.h"

#include <algorithm>
#include <cmath>

namespace theseus {
namespace {

// LL sends twice the bytes and saves the fences of two or three steps. Over NVLink these cost the same at about this
// much data for all peers together.
constexpr size_t kMostLlBytes = 512 << 10;
// What a step over all peers should move for one more TB to be worth it: a line for each of its threads in LL, and the
// vectors that they have in flight in Simple.
constexpr size_t kLlStepBytes = 4 << 10;
constexpr size_t kSimpleStepBytes = 64 << 10;
// Slices begin at a cache line of their chunk. LL's are so short that this would make them uneven.
constexpr size_t kSliceAlignment = 128;

size_t divide_up(size_t value, size_t divisor) { return (value + divisor - 1) / divisor; }

// Between hosts, each slice has messages of its own, and one proxy handles them in turn. It takes about as long for one
// as a TB for sending kProxyBytes to the eight GPUs of a host. So n slices take n such times of the proxy and
// chunk / (n * kProxyBytes) of a TB, and the square root balances the two.
size_t most_slices_between_hosts(size_t chunk_bytes) {
  constexpr size_t kProxyBytes = 4 << 10;
  // From here on, the links take longer for a message than the proxy.
  constexpr size_t kLongMessageBytes = 64 << 10;
  const double balanced = std::ceil(std::sqrt(static_cast<double>(chunk_bytes) / kProxyBytes));
  return std::max(static_cast<size_t>(balanced), chunk_bytes / kLongMessageBytes);
}

}  // namespace

LaunchShape launch_shape(const Plan& plan, size_t count, size_t element, const LaunchLimits& limits) {
  const size_t longest = std::max<size_t>(divide_up(count, static_cast<size_t>(plan.chunks_per_block)) * element, 1);
  const size_t for_peers = longest * static_cast<size_t>(std::max(plan.ranks - 1, 1));
  const size_t ll_room = size_t{limits.ll_bytes} / device::kVectorBytes * device::kVectorBytes;
  const bool low_latency = longest <= ll_room * limits.slices && for_peers <= kMostLlBytes;
  const size_t room = low_latency ? ll_room : limits.slot_bytes;
  size_t useful = divide_up(for_peers, low_latency ? kLlStepBytes : kSimpleStepBytes);
  if (plan.most_far_connections > 0) useful = std::min(useful, most_slices_between_hosts(longest));
  const size_t slices = std::min<size_t>(std::max(useful, divide_up(longest, room)), limits.slices);
  const size_t micro_batches = divide_up(longest, slices * room);
  const size_t even = divide_up(longest, slices * micro_batches);
  const size_t alignment = low_latency ? device::kVectorBytes : kSliceAlignment;
  const size_t piece = std::min(divide_up(even, alignment) * alignment, room);
  // Rounding up may have left the last slices or micro-batches empty.
  const size_t used = std::min(slices, divide_up(longest, piece));
  return {low_latency ? device::Protocol::LL : device::Protocol::Simple, static_cast<uint32_t>(used),
          static_cast<uint32_t>(piece), static_cast<uint32_t>(divide_up(longest, used * piece))};
}

device::Request shaped_request(const Plan& plan, const FlatProgram& program, size_t count, size_t element,
                               const LaunchShape& shape) {
  const auto pieces = static_cast<size_t>(plan.chunks_per_block);
  device::Request request = {};
  request.block_bytes = count * element;
  request.chunk_bytes = count / pieces * element;
  request.longer = static_cast<device::U32>(count % pieces);
  request.element = static_cast<device::U8>(element);
  request.piece = shape.piece;
  request.micro_batches = shape.micro_batches;
  request.slices = shape.slices;
  request.protocol = shape.protocol;
  request.blocks = static_cast<device::U32>(program.blocks.size());
  request.links_per_block = program.links_per_block();
  request.waits = program.waits() ? 1 : 0;
  request.whole_scratch = plan.loop == LoopOrder::SubPipelines ? 1 : 0;
  request.scratch_stride = size_t{shape.piece} * shape.slices * (request.whole_scratch != 0 ? shape.micro_batches : 1);
  return request;
}

}  // namespace theseus
