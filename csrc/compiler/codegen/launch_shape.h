// How a request's data is cut among the TBs of a launch. It depends only on values that are equal on all ranks.
#pragma once

#include <cstddef>
#include <cstdint>

#include "compiler/codegen/flatten.h"
#include "kernels/kernel_abi.h"
#include "schedule/plan.h"

namespace theseus {

struct LaunchLimits {
  uint32_t slices = 1;  // the most; more than 1 only if all ranks have the same number of TBs
  uint32_t slot_bytes = 128 << 10;
  uint32_t ll_bytes = 8 << 10;  // of data in an LL slot; 0: no LL
};

// See device::Request.
struct LaunchShape {
  device::Protocol protocol = device::Protocol::Simple;
  uint32_t slices = 1;
  uint32_t piece = device::kVectorBytes;  // bytes
  uint32_t micro_batches = 1;
};

// For blocks of `count` elements of `element` bytes.
LaunchShape launch_shape(const Plan& plan, size_t count, size_t element, const LaunchLimits& limits);

// The fields of a request that follow from its program and its size.
device::Request shaped_request(const Plan& plan, const FlatProgram& program, size_t count, size_t element,
                               const LaunchShape& shape);

}  // namespace theseus
