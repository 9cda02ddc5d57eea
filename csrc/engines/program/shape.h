// How a request's elements are cut for a program. It depends only on count, type, operation and piece size.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "base/types.h"
#include "engines/program/program.h"
#include "kernels/reduce.h"

namespace theseus {

// Up to this size a message is always copied: that is cheaper than polling another connection's slot.
inline constexpr size_t kLargestUnshared = 2048;

struct ShapeKey {
  size_t count = 0;        // elements of one block
  size_t piece_bytes = 0;  // longest message; equal on all ranks
  DataType type = DataType::Float32;
  RedOp op = RedOp::Sum;
  bool operator==(const ShapeKey&) const = default;
};

// Lengths are in elements unless they say bytes.
struct Shape {
  size_t element = 4;  // bytes
  size_t piece = 0;    // of a full micro-batch of one chunk
  size_t chunk = 0;    // of the shorter chunks
  size_t longer = 0;   // the first `longer` pieces of a block have one more
  uint32_t micro_batches = 1;
  uint32_t scratch_rounds = 1;  // micro-batches that a Scratch index holds
  size_t scratch_stride = 0;    // bytes of one index
  size_t scratch_bytes = 0;     // of all
  size_t scratch_lengths = 0;   // how many micro-batches of indices there are
  size_t longest_message = 0;   // bytes
  size_t total = 0;             // the argument for can_reference()
  bool streaming = false;       // received data bypasses the caches
  ReduceKernel reduce = nullptr;
  FoldKernel fold = nullptr;
  ScaleKernel scale = nullptr;
};

struct ElementRange {
  size_t offset;
  size_t length;
};

// A whole chunk of the input or the output, whose blocks have `count` elements.
inline ElementRange chunk_range(const Shape& shape, size_t count, const Location& location) {
  const auto piece = static_cast<size_t>(location.piece);
  return {static_cast<size_t>(location.block) * count + piece * shape.chunk + std::min(piece, shape.longer),
          shape.chunk + (piece < shape.longer ? 1 : 0)};
}

Shape shape_of(const Program& program, const ShapeKey& key);

// Combines a step's own operand with the one that it has received, in the step's order.
inline void reduce_received(const Shape& shape, const Step& step, void* to, const void* own, const void* other,
                            size_t length) {
  shape.reduce(to, step.recv_is_left ? other : own, step.recv_is_left ? own : other, length);
}

}  // namespace theseus
