// Allocations, pointers, and virtual memory management (cuMemCreate, cuMemMap).
//
// Physical memory is a memfd. The emulator knows a mapping as pinned memory, so that copies to it are asynchronous.
// Addresses are never used again, so a kernel that touches an unmapped range crashes.
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <memory>

#include "drivers/cuda/real/real_table.h"
#include "gpu_machine/driver/state.h"

namespace gpu_machine {
namespace {

using theseus::cuda::CUmemAllocationProp;
using theseus::cuda::PointerInfo;
using theseus::cuda::PointerKind;

constexpr size_t kGranularity = 2 << 20;
constexpr int kOnDevice = 1;

// Its address is its handle. Each mapping holds a reference too.
struct Physical {
  theseus::Fd file;
  CUmemAllocationProp properties;
  size_t bytes;
  std::atomic<int> references{1};

  Physical* retained() {
    ++references;
    return this;
  }
  void release() {
    if (--references == 0) delete this;
  }
};

struct Mapping {
  Physical* physical;
  char* start;
  size_t bytes;
};

std::mutex mappings_mutex;
// By their ends.
std::map<const char*, Mapping>& mappings() {
  static auto& all = *new std::map<const char*, Mapping>;
  return all;
}

std::optional<Mapping> mapping_of(const void* pointer) {
  const std::lock_guard lock(mappings_mutex);
  const auto found = mappings().upper_bound(static_cast<const char*>(pointer));
  return found != mappings().end() && found->second.start <= pointer ? std::optional(found->second) : std::nullopt;
}

Result<PointerInfo> describe(const void* pointer) {
  const std::optional<Mapping> mapping = mapping_of(pointer);
  if (!mapping.has_value()) return gpus().pointer_info(pointer);
  const auto [type, id] = mapping->physical->properties.location;
  return PointerInfo{type == kOnDevice ? PointerKind::Device : PointerKind::Pinned, id, mapping->start, mapping->bytes};
}

bool is_aligned(const void* start, size_t bytes) {
  return (reinterpret_cast<uintptr_t>(start) | bytes) % kGranularity == 0 && bytes > 0;
}

int inaccessible(void* start, size_t bytes) {
  const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | MAP_FIXED;
  return mmap(start, bytes, PROT_NONE, flags, -1, 0) == start ? kSuccess : kInvalidValue;
}

}  // namespace

extern "C" {

int cuMemGetInfo_v2(size_t* left, size_t* total) {
  if (current() < 0) return kInvalidContext;
  CUDA_TRY(cuDeviceTotalMem_v2(total, current()));
  size_t used = gpus().allocated_bytes(current());
  const std::lock_guard lock(mappings_mutex);
  for (const auto& [end, mapping] : mappings()) {
    const auto [type, id] = mapping.physical->properties.location;
    used += type == kOnDevice && id == current() ? mapping.bytes : 0;
  }
  return set(left, *total - std::min(used, *total));
}

int cuMemAlloc_v2(void** out, size_t bytes) {
  CUDA_TRY(check_not_capturing());
  if (is_full(current())) return kOutOfMemory;
  return give(gpus().allocate(current(), bytes), out);
}
int cuMemFree_v2(void* memory) {
  if (memory == nullptr) return kSuccess;
  CUDA_TRY(check_not_capturing());
  PointerInfo info;
  CUDA_TRY(give(gpus().pointer_info(memory), &info));
  return told(gpus().release(serves_real_nccl() ? info.ordinal : current(), memory));
}
int cuMemHostAlloc(void** out, size_t bytes, unsigned /*flags*/) {
  CUDA_TRY(check_not_capturing());
  return give(gpus().allocate_pinned(bytes), out);
}
int cuMemFreeHost(void* memory) {
  CUDA_TRY(check_not_capturing());
  return told(gpus().release_pinned(memory));
}
int cuMemHostRegister_v2(void* memory, size_t bytes, unsigned /*flags*/) {
  return told(gpus().register_host(memory, bytes));
}
// The emulated libibverbs needs only the size of a dma-buf.
int cuMemGetHandleForAddressRange(int* descriptor, void* start, size_t bytes, int /*type*/, uint64_t /*flags*/) {
  PointerInfo info;
  CUDA_TRY(give(describe(start), &info));
  if ((reinterpret_cast<uintptr_t>(start) | bytes) % static_cast<size_t>(getpagesize()) != 0) return kInvalidValue;
  *descriptor = memfd_create("dma-buf", MFD_CLOEXEC);
  return ftruncate(*descriptor, static_cast<off_t>(bytes)) == 0 ? kSuccess : kInvalidValue;
}
int cuMemHostUnregister(void* memory) { return told(gpus().unregister_host(memory)); }
int cuMemHostGetDevicePointer_v2(void** out, void* memory, unsigned /*flags*/) {
  return give(gpus().device_address(current(), memory), out);
}

int cuPointerGetAttributes(unsigned count, const int* attributes, void** values, const void* pointer) {
  if (!is_initialised()) return kNotInitialized;
  PointerInfo info;
  CUDA_TRY(give(describe(pointer), &info));
  const unsigned type = info.kind == PointerKind::Unregistered ? 0 : info.kind == PointerKind::Pinned ? 1 : 2;
  for (unsigned each = 0; each < count; ++each) {
    auto* const number = static_cast<unsigned*>(values[each]);
    switch (attributes[each]) {
      case kMemoryType: *number = type; break;
      case kOrdinal: *number = info.ordinal; break;
      case kHasIpcHandle: *number = info.exportable; break;
      case kRangeStart: *static_cast<void**>(values[each]) = info.base; break;
      case kRangeBytes: *static_cast<size_t*>(values[each]) = info.bytes; break;
      case kIsMapped: *number = type != 0; break;
      default: *number = 0;
    }
  }
  return kSuccess;
}
int cuPointerGetAttribute(void* value, int attribute, const void* pointer) {
  return cuPointerGetAttributes(1, &attribute, &value, pointer);
}
int cuMemGetAddressRange_v2(void** start, size_t* bytes, const void* pointer) {
  PointerInfo info;
  CUDA_TRY(give(describe(pointer), &info));
  if (info.kind == PointerKind::Unregistered) return kNotFound;
  set(start, info.base);
  return set(bytes, info.bytes);
}

int cuIpcGetMemHandle(IpcHandle* out, void* memory) {
  note("ipc");
  return give(gpus().export_memory(memory), out);
}
int cuIpcOpenMemHandle_v2(void** out, IpcHandle handle, unsigned /*flags*/) {
  note("ipc");
  return give(gpus().import_memory(current(), handle), out);
}
int cuIpcCloseMemHandle(void* memory) { return told(gpus().release_import(current(), memory)); }

int cuMemGetAllocationGranularity(size_t* bytes, const void* /*properties*/, int /*kind*/) {
  return set(bytes, kGranularity);
}
int cuMemCreate(Physical** out, size_t bytes, const CUmemAllocationProp* properties, uint64_t /*flags*/) {
  if (is_full(current())) return kOutOfMemory;
  theseus::Fd file(memfd_create("fake-gpu", MFD_CLOEXEC));
  if (!is_aligned(nullptr, bytes) || !file || ftruncate(file.get(), static_cast<off_t>(bytes)) != 0) {
    return kInvalidValue;
  }
  *out = new Physical{std::move(file), *properties, bytes};
  return kSuccess;
}
int cuMemRelease(Physical* handle) {
  handle->release();
  return kSuccess;
}
int cuMemRetainAllocationHandle(Physical** out, const void* pointer) {
  const std::optional<Mapping> mapping = mapping_of(pointer);
  return mapping.has_value() ? set(out, mapping->physical->retained()) : kInvalidValue;
}
int cuMemGetAllocationPropertiesFromHandle(CUmemAllocationProp* out, Physical* handle) {
  return set(out, handle->properties);
}
int cuMemExportToShareableHandle(int* out, Physical* handle, int kind, uint64_t /*flags*/) {
  if (kind != 1 || (handle->properties.handle_types & kind) == 0) return kInvalidValue;
  note("ipc");
  return set(out, fcntl(handle->file.get(), F_DUPFD_CLOEXEC, 0));
}
int cuMemImportFromShareableHandle(Physical** out, intptr_t descriptor, int kind) {
  theseus::Fd file(fcntl(static_cast<int>(descriptor), F_DUPFD_CLOEXEC, 0));
  struct stat status{};
  if (kind != 1 || fstat(file.get(), &status) != 0) return kInvalidValue;
  const CUmemAllocationProp properties{1, kind, {kOnDevice, current()}};
  *out = new Physical{std::move(file), properties, static_cast<size_t>(status.st_size)};
  return kSuccess;
}

int cuMemAddressReserve(void** out, size_t bytes, size_t alignment, void* /*wanted*/, uint64_t /*flags*/) {
  alignment = std::max(alignment, kGranularity);
  size_t room = bytes + alignment;
  void* start = mmap(nullptr, room, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  return start == MAP_FAILED ? kInvalidValue : set(out, std::align(alignment, bytes, start, room));
}
int cuMemAddressFree(void* start, size_t /*bytes*/) { return mapping_of(start).has_value() ? kInvalidValue : kSuccess; }

// Nothing can be accessed before cuMemSetAccess.
int cuMemMap(char* start, size_t bytes, size_t offset, Physical* handle, uint64_t /*flags*/) {
  if (!is_aligned(start, bytes) || offset != 0 || bytes > handle->bytes || mapping_of(start).has_value() ||
      mmap(start, bytes, PROT_NONE, MAP_SHARED | MAP_FIXED, handle->file.get(), 0) != start) {
    return kInvalidValue;
  }
  if (gpus().pointer_info(start)->kind == PointerKind::Unregistered) CUDA_TRY(told(gpus().register_host(start, bytes)));
  const std::lock_guard lock(mappings_mutex);
  mappings().emplace(start + bytes, Mapping{handle->retained(), start, bytes});
  return kSuccess;
}
int cuMemSetAccess(void* start, size_t bytes, const void* /*devices*/, size_t /*count*/) {
  return mapping_of(start).has_value() && mprotect(start, bytes, PROT_READ | PROT_WRITE) == 0 ? kSuccess
                                                                                              : kInvalidValue;
}
int cuMemUnmap(char* start, size_t bytes) {
  if (!is_aligned(start, bytes)) return kInvalidValue;
  const std::lock_guard lock(mappings_mutex);
  const auto end = mappings().upper_bound(start + bytes);
  for (auto each = mappings().upper_bound(start); each != end; each = mappings().erase(each)) {
    each->second.physical->release();
  }
  return inaccessible(start, bytes);
}

}  // extern "C"

}  // namespace gpu_machine
