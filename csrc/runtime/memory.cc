// mem_alloc() and mem_free(): shared host memory, or memory of the calling thread's GPU.
#include <algorithm>

#include "drivers/cuda/deferred_free.h"
#include "drivers/cuda/real/program_gpus.h"
#include "engines/device_driver.h"
#include "runtime/communicator.h"
#include "transport/shm/shared_memory.h"

namespace theseus {

Result<void*> mem_alloc(size_t bytes, bool host_memory) {
  Result<cuda::Driver*> driver = host_memory ? nullptr : allocating_driver();
  if (!driver.ok()) return driver.status();
  if (*driver == nullptr) return SharedMemory::allocate(bytes, SharedMemory::Sharing::IfPossible);
  Result<int> device = (*driver)->current_device();
  if (!device.ok()) return device.status();
  cuda::DeferredFreeList& deferred = cuda::DeferredFreeList::of(**driver, *device);
  deferred.sweep();
  // Only mappable memory can be read by peers once it is registered. Any other works, and has the better error message.
  Result<void*> mappable = (*driver)->allocate_mappable(*device, bytes);
  return mappable.ok() ? mappable : deferred.allocate(bytes);
}

Status mem_free(void* pointer) {
  Result<cuda::Driver*> driver = device_driver();
  if (!driver.ok()) return driver.status();
  if (*driver == nullptr || (follows_buffers() && !cuda::ProgramsGpus::get().hold(pointer))) {
    return SharedMemory::free(pointer);
  }
  Result<cuda::PointerInfo> info = (*driver)->pointer_info(pointer);
  if (!info.ok()) return info.status();
  cuda::DeferredFreeList& deferred = cuda::DeferredFreeList::of(**driver, std::max(info->ordinal, 0));
  if (info->kind != cuda::PointerKind::Device || info->base != pointer || deferred.holds(pointer)) {
    return Status::argument("this memory is not from ncclMemAlloc, or was freed before");
  }
  deferred.add_memory(pointer);
  return {};
}

}  // namespace theseus
