#include "engines/plans/known_data.h"

#include <algorithm>
#include <cstring>
#include <random>

#include "context/digest.h"
#include "kernels/reduce.h"
#include "schedule/places.h"

namespace theseus {
namespace {

// In elements. It is prime, so that data shows which is off by a slot, a vector or a chunk.
constexpr size_t kKnownPeriod = 1021;

// A floating type holds all integers up to this one.
uint64_t largest_exact(DataType type) {
  switch (type) {
    case DataType::Float8e5m2: return 1 << 3;
    case DataType::Float8e4m3: return 1 << 4;
    case DataType::Bfloat16: return 1 << 8;
    case DataType::Float16: return 1 << 11;
    case DataType::Float32: return 1 << 24;
    default: return uint64_t{1} << 53;
  }
}

}  // namespace

ResolvedOp exact_op(ResolvedOp op, DataType type) {
  op.scalar_at = nullptr;
  if (op.scaled) write_scalar(type, 2, op.scalar);
  return op;
}

// Where a type is too short for a share of every rank, the ranks take turns from element to element.
double KnownData::number(int from, uint64_t of_element, uint64_t own) const {
  const auto all = static_cast<uint64_t>(ranks);
  const uint64_t turn = ((of_element % all) + static_cast<uint64_t>(from)) % all;
  const double sign = (own >> 63) == 0 ? 1 : -1;
  if (op.op == RedOp::Prod) return sign * static_cast<double>(turn < 2 ? 2 + turn : 1);
  if (op.op != RedOp::Sum) return sign * static_cast<double>(1 + (own % largest_exact(type)));
  const uint64_t terms = std::min(all, largest_exact(type) / 2);
  return turn < terms ? sign * static_cast<double>(1 + (own % (largest_exact(type) / terms))) : 0;
}

// Integers wrap alike in any order. Their factors are odd, or a long product would be 0.
std::vector<uint8_t> KnownData::input_period(int from, int block) const {
  const uint64_t of_block = Digest().add(seed).add(static_cast<uint64_t>(block)).value();
  std::mt19937_64 common(of_block);
  std::mt19937_64 own(of_block + 1 + static_cast<uint64_t>(from));
  std::vector<uint8_t> period(std::min(count, kKnownPeriod) * size_of(type));
  for (size_t at = 0; at < period.size(); at += size_of(type)) {
    const uint64_t bits = own() | (op.op == RedOp::Prod ? 1 : 0);
    if (is_reducing(collective) && is_floating(type)) {
      write_scalar(type, number(from, common(), bits), &period[at]);
    } else {
      std::memcpy(&period[at], &bits, size_of(type));
    }
  }
  return period;
}

std::vector<uint8_t> KnownData::output_period(int block) const {
  switch (collective) {
    case Collective::AllGather:
    case Collective::Gather: return input_period(block, 0);
    case Collective::AllToAll: return input_period(block, rank);
    case Collective::Broadcast: return input_period(root, 0);
    case Collective::Scatter: return input_period(root, rank);
    default: break;
  }
  const int reduced = collective == Collective::ReduceScatter ? rank : 0;
  std::vector<uint8_t> result = input_period(0, reduced);
  const size_t elements = result.size() / size_of(type);
  for (int from = 1; from < ranks; ++from) {
    reduce_kernel(type, op.op)(result.data(), result.data(), input_period(from, reduced).data(), elements);
  }
  if (op.scaled) scale_kernel(type)(result.data(), result.data(), elements, op.scalar);
  if (op.divide) divide_in_place(type, result.data(), elements, ranks);
  return result;
}

void KnownData::write_input(uint8_t* input) const {
  for (int block = 0; block < shape().input_blocks; ++block, input += block_bytes()) {
    const std::vector<uint8_t> period = input_period(rank, block);
    for (size_t at = 0; at < block_bytes(); at += period.size()) {
      std::memcpy(input + at, period.data(), std::min(period.size(), block_bytes() - at));
    }
  }
}

std::optional<size_t> KnownData::find_error(const uint8_t* output) const {
  const uint8_t* next = output;
  for (int block = 0; block < shape().output_blocks; ++block) {
    const std::vector<uint8_t> period = output_period(block);
    for (size_t at = 0; at < block_bytes(); at += period.size()) {
      const size_t bytes = std::min(period.size(), block_bytes() - at);
      if (std::memcmp(next, period.data(), bytes) != 0) {
        return static_cast<size_t>(std::mismatch(next, next + bytes, period.data()).first - output) / size_of(type);
      }
      next += bytes;
    }
  }
  return std::nullopt;
}

}  // namespace theseus
