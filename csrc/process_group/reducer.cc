#include "process_group/reducer.h"

#include <algorithm>
#include <array>

#include "kernels/reduce.h"

namespace theseus::pg {
namespace {

constexpr std::array<const char*, 9> kReductionNames = {"SUM",  "AVG", "PRODUCT", "MIN",       "MAX",
                                                        "BAND", "BOR", "BXOR",    "PREMUL_SUM"};
// By Reduction; the bitwise ones have no use for it.
constexpr std::array<RedOp, 9> kRuntimeOps = {RedOp::Sum, RedOp::Avg, RedOp::Prod, RedOp::Min,      RedOp::Max,
                                              RedOp::Sum, RedOp::Sum, RedOp::Sum,  RedOp::PreMulSum};

bool is_bitwise(Reduction reduction) {
  return reduction == Reduction::BitAnd || reduction == Reduction::BitOr || reduction == Reduction::BitXor;
}

// Why `reduction` has no meaning for `element`; null where it has.
const char* objection_to(Reduction reduction, const Element& element) {
  const bool integral = element.kind == Element::Kind::Integer || element.kind == Element::Kind::Bool;
  if (is_bitwise(reduction)) return integral ? nullptr : "it needs integer or bool tensors";
  if (!element.arithmetic) return "convert the tensor, to torch.int32 or torch.float32 for instance";
  if (element.kind == Element::Kind::Bool && (reduction == Reduction::Avg || reduction == Reduction::PreMulSum)) {
    return "bool tensors can be reduced by SUM, PRODUCT, MAX, MIN, BAND, BOR and BXOR only";
  }
  if (element.kind == Element::Kind::Complex && reduction != Reduction::Sum && reduction != Reduction::Avg) {
    return "complex tensors can be reduced by SUM and AVG only";
  }
  return nullptr;
}

}  // namespace

Result<Reducer> Reducer::of(const Call& call, const Tensor& tensor) {
  const auto index = static_cast<size_t>(call.reduction);
  if (index >= kRuntimeOps.size()) return Status::argument("there is no reduction number " + std::to_string(index));
  const Element element = element_of(tensor);
  if (const char* objection = objection_to(call.reduction, element); objection != nullptr) {
    return Status::argument(std::string("cannot use ReduceOp.") + kReductionNames[index] + " with torch." +
                            std::string(tensor.type) + ": " + objection);
  }
  RedOp op = kRuntimeOps[index];
  // A bool stays 0 or 1: its sum is an or, its product an and.
  if (element.kind == Element::Kind::Bool && op == RedOp::Sum) op = RedOp::Max;
  if (element.kind == Element::Kind::Bool && op == RedOp::Prod) op = RedOp::Min;
  return Reducer(call.reduction, element, op, call.factor);
}

bool Reducer::bitwise() const { return is_bitwise(reduction_); }

void Reducer::add(Job& job, Collective collective, const void* send, void* recv, size_t count, int root) const {
  const CollectiveCall call{.collective = collective,
                            .send = send,
                            .recv = recv,
                            .count = count * element_.parts,
                            .type = element_.type,
                            .op = static_cast<int>(op_),
                            .root = root};
  if (op_ != RedOp::PreMulSum) return job.add(call);
  job.add([call, factor = factor_](Communicator& communicator) -> Status {
    std::array<std::byte, sizeof(double)> scalar{};
    write_scalar(call.type, factor, scalar.data());
    const Result<int> handle = communicator.create_premulsum(call.type, scalar.data());
    if (!handle.ok()) return handle.status();
    CollectiveCall scaled = call;
    scaled.op = *handle;
    const Status status = communicator.submit(scaled);
    const Status destroyed = communicator.destroy_op(*handle);
    return status.ok() ? destroyed : status;
  });
}

void Reducer::fold(Job& job, const std::byte* operands, size_t rows, size_t bytes, std::byte* result) const {
  job.add([self = *this, operands, rows, bytes, result](Communicator&) {
    std::copy_n(operands, bytes, result);
    for (size_t row = 1; row < rows; ++row) self.combine(result, operands + row * bytes, bytes);
    return Status();
  });
}

void Reducer::combine(std::byte* result, const std::byte* operand, size_t bytes) const {
  const auto bytewise = [&](auto function) { std::transform(result, result + bytes, operand, result, function); };
  switch (reduction_) {
    case Reduction::BitAnd: bytewise(std::bit_and<>()); break;
    case Reduction::BitOr: bytewise(std::bit_or<>()); break;
    case Reduction::BitXor: bytewise(std::bit_xor<>()); break;
    default:
      const RedOp unscaled = op_ == RedOp::Avg || op_ == RedOp::PreMulSum ? RedOp::Sum : op_;
      reduce_kernel(element_.type, unscaled)(result, result, operand, bytes / size_of(element_.type));
  }
}

}  // namespace theseus::pg
