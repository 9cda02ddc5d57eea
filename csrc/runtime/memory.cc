// mem_alloc() and mem_free(): shared host memory, or memory of the calling thread's GPU.
#include <fcntl.h>
#include <sys/mman.h>

#include <algorithm>
#include <map>
#include <mutex>

#include "base/log.h"
#include "base/os/fork.h"
#include "base/os/memory_file.h"
#include "drivers/cuda/deferred_free.h"
#include "drivers/cuda/real/program_gpus.h"
#include "runtime/communicator.h"
#include "runtime/executors/device_driver.h"
#include "transport/shm/shared_memory.h"

namespace theseus {
namespace {

// Sharing is only a matter of speed, so where a sandbox or a limit refuses it, the memory is the process's own.
class HostAllocator {
 public:
  static HostAllocator& instance() {
    static HostAllocator& allocator = *new HostAllocator;
    return allocator;
  }

  Result<void*> allocate(size_t bytes) {
    const Status shared = can_share(bytes);
    if (shared.ok()) return SharedMemory::allocate(bytes);
    THESEUS_INFO(kLogInit, "allocating private memory: %s", shared.message().c_str());
    const size_t size = std::max<size_t>(bytes, 1);
    void* const memory = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED) return Status::from_errno("no memory for " + std::to_string(bytes) + " bytes", errno);
    const std::lock_guard lock(mutex_);
    private_sizes_[memory] = size;
    return memory;
  }

  Status free(void* memory) {
    std::unique_lock lock(mutex_);
    const auto found = private_sizes_.extract(memory);
    lock.unlock();
    if (found.empty()) return SharedMemory::free(memory);
    munmap(memory, found.mapped());
    return {};
  }

 private:
  static Status can_share(size_t bytes) {
    if (bytes > PTRDIFF_MAX) return {};  // SharedMemory says what is wrong with it
    const Result<Fd> file = create_memory_file("theseus-probe", bytes, "a shared buffer");
    if (!file.ok()) return file.status();
    const int error = posix_fallocate(file->get(), 0, 1);
    return error == 0 ? Status() : Status::from_errno("fallocate is refused", error);
  }

  ForkMutex mutex_;
  std::map<void*, size_t> private_sizes_;
};

}  // namespace

Result<void*> mem_alloc(size_t bytes, bool host_memory) {
  Result<cuda::Driver*> driver = host_memory ? nullptr : allocating_driver();
  if (!driver.ok()) return driver.status();
  if (*driver == nullptr) return HostAllocator::instance().allocate(bytes);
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
    return HostAllocator::instance().free(pointer);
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
