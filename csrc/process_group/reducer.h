// torch's reductions in the runtime's terms.
#pragma once

#include "process_group/job.h"

namespace theseus::pg {

// How one reduction of one element type runs.
class Reducer {
 public:
  // InvalidArgument for what has no meaning, such as the maximum of complex numbers.
  static Result<Reducer> of(const Call& call, const Tensor& tensor);

  // The runtime has no bitwise reductions: it moves the operands, and fold() combines them.
  bool bitwise() const;
  // Adds `collective` over `count` elements of the tensor's type. Not for bitwise reductions.
  void add(Job& job, Collective collective, const void* send, void* recv, size_t count, int root = 0) const;
  // Adds a step that combines `rows` operands of `bytes` each, in order, into `result`. Nothing is scaled.
  void fold(Job& job, const std::byte* operands, size_t rows, size_t bytes, std::byte* result) const;

 private:
  Reducer(Reduction reduction, const Element& element, RedOp op, double factor)
      : reduction_(reduction), element_(element), op_(op), factor_(factor) {}
  void combine(std::byte* result, const std::byte* operand, size_t bytes) const;

  Reduction reduction_;
  Element element_;
  RedOp op_;
  double factor_;
};

}  // namespace theseus::pg
