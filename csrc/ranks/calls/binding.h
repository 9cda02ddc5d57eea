// What both engines share at run time: the arguments that a plan runs with, and the result of one step.
#pragma once

#include <cstddef>

#include "base/types.h"
#include "transport/port.h"

namespace theseus {

struct Binding {
  const void* input = nullptr;
  void* output = nullptr;
  size_t count = 0;  // elements of one block (what the caller passed)
  DataType type = DataType::Float32;
  RedOp op = RedOp::Sum;           // Sum, Prod, Max, Min
  const void* scalar = nullptr;    // scales what is read from Input; one element
  size_t piece_bytes = 128 << 10;  // longest message; equal on all ranks
  SignatureTag tag;
};

enum class Advance { Blocked, Progressed, Done, Failed };

}  // namespace theseus
