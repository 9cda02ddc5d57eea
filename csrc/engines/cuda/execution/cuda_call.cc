#include "engines/cuda/execution/cuda_call.h"

#include <cstring>

namespace theseus {

device::Request request_of(const CudaCall& call, const CudaDevice& device) {
  device::Request request = call.resources.range->request;
  request.input = call.binding.input;
  request.output = call.binding.output;
  request.scratch = static_cast<device::U8*>(call.resources.global->arena.get());
  request.program = static_cast<const device::Block*>(call.resources.schedule->image.get());
  request.links = static_cast<device::Link* const*>(call.resources.links->pointers.get());
  request.input_views = call.input_views;
  request.output_views = call.output_views;
  request.progress = device.progress();
  request.abort = device.abort_word();
  request.fault = device.fault_word();
  request.tag = static_cast<device::U16>(call.binding.tag.hash);
  if (call.binding.scalar != nullptr) {
    request.scaling = device::Scaling::Immediate;
    std::memcpy(&request.scalar, call.binding.scalar, size_of(call.binding.type));
  } else if (call.scalar_at != nullptr) {
    request.scaling = device::Scaling::Pointed;
    request.scalar_at = call.scalar_at;
  }
  return request;
}

}  // namespace theseus
