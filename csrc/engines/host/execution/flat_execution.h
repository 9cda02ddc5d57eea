// Small requests in which a rank first sends and then only receives, as in most plans for few ranks. Interpreting
// thread blocks takes longer than their messages do, so these run as one list of operations whose offsets are worked
// out once. The messages are those of an Execution, which other ranks may use for the same request.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "base/result.h"
#include "engines/program/shape.h"
#include "ranks/calls/binding.h"

namespace theseus {

// A Step with its ranges in bytes: from the input, and to the output.
struct FlatStep {
  const Step* step;
  uint32_t from;
  uint32_t to;
  uint32_t bytes;
  uint32_t elements;
};

// Empty unless the program and its shape are of that kind. The steps point into the program.
std::vector<FlatStep> flatten(const Program& program, const Shape& shape, size_t count);

// Resumable like an Execution. The binding has no scalar, and all arguments outlive the object.
class FlatExecution {
 public:
  FlatExecution(std::span<const FlatStep> steps, const Shape& shape, const Binding& binding)
      : next_(steps.data()), end_(steps.data() + steps.size()), shape_(shape), binding_(binding) {}

  Advance advance();
  void list_awaited(Awaited& awaited) const;
  const Status& status() const { return status_; }

 private:
  bool execute(const FlatStep& flat);
  bool fold(const FlatStep& flat, const uint8_t* own, uint8_t* destination);
  // The payload of the port's message, if that has come and is the expected one.
  const void* arrived(RecvPort& port, const FlatStep& flat);

  const FlatStep* next_;
  const FlatStep* const end_;
  const Shape& shape_;
  const Binding& binding_;
  Status status_;
};

}  // namespace theseus
