// Green contexts, whose streams have only some of a GPU's multiprocessors. A handle is the number of those.
#include "drivers/cuda/real/real_table.h"
#include "gpu_machine/driver/state.h"

namespace gpu_machine {

using theseus::cuda::CUdevResource;

extern "C" {

int cuDeviceGetDevResource(int device, CUdevResource* resource, int /*type*/) {
  return set(&resource->multiprocessors, gpus().device_info(device)->multiprocessors);
}
int cuDevSmResourceSplitByCount(CUdevResource* part, unsigned* parts, const CUdevResource* /*whole*/,
                                CUdevResource* /*rest*/, unsigned /*flags*/, int multiprocessors) {
  return *parts == 1 ? set(&part->multiprocessors, multiprocessors) : kNotSupported;
}
int cuDevResourceGenerateDesc(uintptr_t* description, const CUdevResource* part, unsigned /*parts*/) {
  return set(description, part->multiprocessors);
}
int cuGreenCtxCreate(uintptr_t* context, uintptr_t description, int /*device*/, unsigned /*flags*/) {
  return set(context, description);
}
int cuGreenCtxStreamCreate(Stream* stream, uintptr_t context, unsigned flags, int priority) {
  CUDA_TRY(cuStreamCreateWithPriority(stream, flags, priority));
  return told(gpus().set_partition(current(), *stream, static_cast<int>(context)));
}
int cuStreamGetCtx_v2(Stream stream, uintptr_t* primary, uintptr_t* context) {
  set(primary, device_of(stream) + 1);
  const Result<int> partition = gpus().partition(device_of(stream), stream);
  return partition.ok() ? set(context, *partition) : told(partition.status());
}
int cuGreenCtxGetDevResource(uintptr_t context, CUdevResource* resource, int /*type*/) {
  return set(&resource->multiprocessors, context);
}

}  // extern "C"

}  // namespace gpu_machine
