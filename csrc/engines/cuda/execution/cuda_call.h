// A collective as the kernels take it.
#pragma once

#include "engines/cuda/execution/cuda_builder.h"
#include "ranks/calls/binding.h"

namespace theseus {

struct CudaCall {
  CudaResources resources;
  Binding binding;                  // the buffers that the plan works on; piece_bytes is ignored
  const void* scalar_at = nullptr;  // address of the factor that scales Input, if binding.scalar is null
  int divide_by = 0;                // integer Avg: the divisor of Output; 0: none
  size_t output_elements = 0;
  const device::U64* input_views = nullptr;  // both as in device::Request
  const device::U64* output_views = nullptr;
};

device::Request request_of(const CudaCall& call, const CudaDevice& device);

}  // namespace theseus
