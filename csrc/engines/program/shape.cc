#include "engines/program/shape.h"

#include <algorithm>

namespace theseus {
namespace {

// From this size on, data that arrives in pieces bypasses the caches: no cache would hold it until it is read again.
constexpr size_t kSmallestStreamedRequest = 32 << 20;
// Between hosts, the kernel's copies push the blocks that a rank copies itself out of the caches sooner.
constexpr size_t kSmallestStreamedBetweenHosts = 4 << 20;

}  // namespace

Shape shape_of(const Program& program, const ShapeKey& key) {
  Shape shape;
  shape.element = size_of(key.type);
  const auto pieces = static_cast<size_t>(program.chunks_per_block());
  shape.chunk = key.count / pieces;
  shape.longer = key.count % pieces;
  shape.piece = std::max<size_t>(1, key.piece_bytes / shape.element);
  const size_t longest = shape.chunk + (shape.longer > 0 ? 1 : 0);
  shape.micro_batches = longest == 0 ? 1 : static_cast<uint32_t>((longest + shape.piece - 1) / shape.piece);
  shape.reduce = reduce_kernel(key.type, key.op);
  shape.fold = fold_kernel(key.type, key.op);
  shape.scale = scale_kernel(key.type);
  shape.longest_message = std::min(shape.piece, longest) * shape.element;
  shape.scratch_rounds = program.scratch_holds_chunks() ? shape.micro_batches : 1;
  shape.scratch_stride = shape.scratch_rounds > 1 ? longest * shape.element : shape.longest_message;
  const auto scratch_chunks = static_cast<size_t>(program.scratch_chunks());
  shape.scratch_bytes = scratch_chunks * shape.scratch_stride;
  shape.scratch_lengths = scratch_chunks * shape.scratch_rounds;
  // A reduction reads its operands once, straight from a slot, so fetching a peer's memory first would be a second
  // pass. If data flows one way (Broadcast), the sender's core would idle during the fetch.
  const bool one_way = program.recv_ports().empty() || program.send_ports().empty();
  const size_t bytes = key.count * shape.element;
  const bool piecewise = shape.micro_batches > 1 && bytes > kLargestPiecewiseFetch;
  shape.total = program.reduces() || one_way ? kNeverFetch : piecewise ? kFetchIfCrowded : bytes;
  const bool between_hosts = program.only_copies() && program.posts();
  shape.streaming = bytes >= (between_hosts ? kSmallestStreamedBetweenHosts : kSmallestStreamedRequest);
  return shape;
}

}  // namespace theseus
