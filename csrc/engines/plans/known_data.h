// Inputs for one rank of a collective, whose result it can compute alone. They are such that no order of additions
// rounds, so the result is the same bit for bit for every correct plan.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "ranks/calls/reduce_ops.h"
#include "schedule/plan.h"

namespace theseus {

struct KnownData {
  Collective collective = Collective::AllReduce;
  DataType type = DataType::Float32;
  ResolvedOp op;  // from exact_op()
  size_t count = 0;
  int root = 0;
  int rank = 0;
  int ranks = 1;
  uint64_t seed = 0;  // equal on all ranks

  size_t block_bytes() const { return count * size_of(type); }
  size_t input_bytes() const { return block_bytes() * static_cast<size_t>(shape().input_blocks); }
  size_t output_bytes() const { return block_bytes() * static_cast<size_t>(shape().output_blocks); }
  void write_input(uint8_t* input) const;
  // The index of the first wrong element.
  std::optional<size_t> find_error(const uint8_t* output) const;

 private:
  BufferShape shape() const { return buffer_shape(collective, ranks, root, rank); }
  // What repeats through a block of the input of rank `from`, and through a block of this rank's output.
  std::vector<uint8_t> input_period(int from, int block) const;
  std::vector<uint8_t> output_period(int block) const;
  double number(int from, uint64_t of_element, uint64_t own) const;
};

// The same reduction with a factor that does not round.
ResolvedOp exact_op(ResolvedOp op, DataType type);

}  // namespace theseus
