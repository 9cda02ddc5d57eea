// Allocations, pointers, and virtual memory management (cuMemCreate, cuMemMap).
//
// Physical memory is a memfd. The emulator knows a mapping as pinned memory, so that copies to it are asynchronous.
// Addresses are never used again, so a kernel that touches an unmapped range crashes.
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <fstream>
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

// What this process has taken of a device's memory. The emulator itself counts only cuMemAlloc.
struct Use {
  std::mutex allocating;
  std::atomic<uint64_t> created{0};  // by cuMemCreate
  std::atomic<uint64_t> peak{0};
};
std::array<Use, kMostGpus> uses;

uint64_t used_bytes(int device) { return gpus().allocated_bytes(device) + uses.at(device).created; }

template <class Allocate>
int within_limit(int device, size_t bytes, Allocate allocate) {
  theseus::cuda::DeviceInfo info;
  CUDA_TRY(give(gpus().device_info(device), &info));
  Use& use = uses.at(device);
  const std::lock_guard lock(use.allocating);
  const bool full = std::ifstream(machine_file("full", device)).is_open();
  if (full || bytes > info.memory_bytes - used_bytes(device)) return kOutOfMemory;
  CUDA_TRY(allocate());
  use.peak = std::max(use.peak.load(), used_bytes(device));
  return kSuccess;
}

// Its address is its handle. Each mapping holds a reference too.
struct Physical {
  theseus::Fd file;
  CUmemAllocationProp properties;
  size_t bytes;
  Use* use = nullptr;  // null: it is the host's, or imported
  std::atomic<int> references{1};

  Physical* retained() {
    ++references;
    return this;
  }
  void release() {
    if (--references > 0) return;
    if (use != nullptr) use->created -= bytes;
    delete this;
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

bool is_aligned(const void* start, size_t bytes) {
  return (reinterpret_cast<uintptr_t>(start) | bytes) % kGranularity == 0 && bytes > 0;
}

int inaccessible(void* start, size_t bytes) {
  const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | MAP_FIXED;
  return mmap(start, bytes, PROT_NONE, flags, -1, 0) == start ? kSuccess : kInvalidValue;
}

}  // namespace

size_t in_one_mapping(const void* start, size_t bytes) {
  const std::optional<Mapping> mapping = mapping_of(start);
  if (!mapping.has_value()) return bytes;
  const char* const end = mapping->start + mapping->bytes;
  return mapping_of(end).has_value() ? std::min<size_t>(bytes, end - static_cast<const char*>(start)) : bytes;
}

Result<PointerInfo> describe(const void* pointer) {
  const std::optional<Mapping> mapping = mapping_of(pointer);
  if (!mapping.has_value()) return gpus().pointer_info(pointer);
  const auto [type, id] = mapping->physical->properties.location;
  return PointerInfo{type == kOnDevice ? PointerKind::Device : PointerKind::Pinned, id, mapping->start, mapping->bytes};
}

extern "C" {

int cuMemGetInfo_v2(size_t* left, size_t* total) {
  if (current() < 0) return kInvalidContext;
  CUDA_TRY(cuDeviceTotalMem_v2(total, current()));
  return set(left, *total - used_bytes(current()));
}
int fake_memory_use(int device, uint64_t* now, uint64_t* peak) {
  if (device < 0 || device >= gpus().device_count()) return kInvalidDevice;
  set(now, used_bytes(device));
  return set(peak, uses.at(device).peak);
}

int cuMemAlloc_v2(void** out, size_t bytes) {
  CUDA_TRY(check_not_capturing());
  return within_limit(current(), bytes, [&] { return give(gpus().allocate(current(), bytes), out); });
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

// NCCL clears megabytes for each channel and peer, and uses little of them. Dropped pages read as zero, and are free.
int cuMemsetD8Async(void* to, uint8_t value, size_t bytes, Stream stream) {
  const std::optional<Mapping> mapping = mapping_of(to);
  if (value != 0 || !mapping.has_value() || to != mapping->start || bytes > mapping->bytes) {
    return told(gpus().fill(device_of(stream), to, value, bytes, stream));
  }
  return told(gpus().enqueue(device_of(stream), stream, [start = mapping->start, bytes] {
    const size_t pages = bytes - bytes % static_cast<size_t>(getpagesize());
    const size_t dropped = madvise(start, pages, MADV_REMOVE) == 0 ? pages : 0;
    std::memset(start + dropped, 0, bytes - dropped);
  }));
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
  theseus::Fd file(memfd_create("fake-gpu", MFD_CLOEXEC));
  if (!is_aligned(nullptr, bytes) || !file || ftruncate(file.get(), static_cast<off_t>(bytes)) != 0) {
    return kInvalidValue;
  }
  const auto create = [&](Use* use) {
    if (use != nullptr) use->created += bytes;
    *out = new Physical{std::move(file), *properties, bytes, use};
    return kSuccess;
  };
  if (properties->location.type != kOnDevice) return create(nullptr);
  const int device = properties->location.id;
  return within_limit(device, bytes, [&] { return create(&uses.at(device)); });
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
