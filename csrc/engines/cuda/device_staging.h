// Staging (plans/staging.h) in a GPU's memory: the copies are queued on the request's stream.
#pragma once

#include <algorithm>
#include <vector>

#include "engines/cuda/execution/cuda_device.h"
#include "engines/request.h"

namespace theseus {

class DeviceStaging {
 public:
  explicit DeviceStaging(CudaDevice& device) : device_(device) {}

  // Points `staged` at padded buffers, and copies the input there.
  Status enter(const Request& request, Binding& staged, cuda::Stream stream) {
    const Staging& staging = *request.plan->staging;
    const size_t bytes = staging.bytes(request.binding, request.padded_count);
    if (memory_.empty() || memory_.back().bytes() < bytes) {
      Result<DeviceMemory> larger = device_.allocate(bytes);
      if (!larger.ok()) return larger.status();
      memory_.push_back(std::move(*larger));
    }
    auto* const memory = static_cast<uint8_t*>(memory_.back().get());
    THESEUS_TRY(device_.driver().fill(device_.ordinal(), memory, 0, bytes, stream));
    staged = staging.place(staged, request.padded_count, memory);
    return copy_blocks(staging.blocks().input_blocks, const_cast<void*>(staged.input), staged, request.binding.input,
                       request.binding, stream);
  }

  Status leave(const Request& request, const Binding& staged, cuda::Stream stream) {
    return copy_blocks(request.plan->staging->blocks().output_blocks, request.binding.output, request.binding,
                       staged.output, staged, stream);
  }

  // No request may use the memory any more.
  void clear() { memory_.clear(); }

 private:
  // Blocks are `count` elements of their binding apart. The padding is not copied.
  Status copy_blocks(int blocks, void* to, const Binding& target, const void* from, const Binding& source,
                     cuda::Stream stream) {
    const size_t element = size_of(source.type);
    for (size_t block = 0; block < static_cast<size_t>(blocks); ++block) {
      THESEUS_TRY(device_.driver().copy(device_.ordinal(), static_cast<uint8_t*>(to) + block * target.count * element,
                                        static_cast<const uint8_t*>(from) + block * source.count * element,
                                        std::min(source.count, target.count) * element, stream));
    }
    return {};
  }

  CudaDevice& device_;
  std::vector<DeviceMemory> memory_;  // new requests use the last one; queued ones may still use the others
};

}  // namespace theseus
