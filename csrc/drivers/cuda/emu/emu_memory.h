// Memory of the emulator's devices: memfd mappings, so that other processes of the same user can map them through
// /proc/PID/fd while the owner lives, and nothing is left once it is gone, however it went.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <mutex>
#include <vector>

#include "base/os/fd.h"
#include "base/result.h"
#include "drivers/cuda/api.h"

namespace theseus::cuda {

class EmuMemory {
 public:
  EmuMemory(int devices, uint64_t bytes_per_device) : used_(devices), limit_(bytes_per_device) {}
  EmuMemory(const EmuMemory&) = delete;
  EmuMemory& operator=(const EmuMemory&) = delete;
  ~EmuMemory();

  Result<void*> allocate(int device, size_t bytes);
  Result<void*> allocate_managed(int device, size_t bytes);
  Result<void*> allocate_mappable(int device, size_t bytes);
  Result<MappableExport> export_mappable(const void* pointer);
  Result<void*> import_mappable(int device, const Fd& descriptor, size_t bytes);
  Result<Fd> export_dmabuf(const void* memory, size_t bytes);
  bool is_imported_mapping(const void* memory);
  // Of any of these kinds.
  Status release(int device, void* memory);
  Result<void*> allocate_pinned(size_t bytes);
  Status release_pinned(void* memory);
  Status register_host(void* memory, size_t bytes);
  Status unregister_host(void* memory);

  uint64_t used(int device);
  // Pages of ours that become zero cost no memory until they are touched.
  void fill(void* memory, uint8_t value, size_t bytes);

  PointerInfo find(const void* pointer);
  // InvalidArgument where [pointer, pointer + bytes) starts in memory of ours and ends outside.
  Status check_range(const void* pointer, size_t bytes);

  Result<IpcHandle> export_memory(const void* pointer);
  // The device of a handle's memory, as its process numbers them. InvalidArgument for a handle that is not ours.
  static Result<int> exporter_device(const IpcHandle& handle);
  Result<void*> import_memory(int device, const IpcHandle& handle);
  Status release_import(int device, void* base);

 private:
  enum class Origin { Allocated, Managed, Pinned, Registered, Imported, Mappable, Mapped };
  struct Allocation {
    Origin origin;
    int device;
    uint64_t bytes;   // as asked for
    uint64_t mapped;  // whole pages; 0: not ours to unmap
    Fd file;          // of an exportable one
    uint64_t inode;   // identifies a live file on this machine
    int imports;      // an Imported one goes with its last release
  };
  using Allocations = std::map<uintptr_t, Allocation>;

  Allocations::iterator containing(const void* pointer);
  Status remove(void* memory, Origin origin, int device, const char* maker);
  Status map_new(Allocation allocation, void** memory);
  Result<void*> allocate_as(Origin origin, int device, size_t bytes);

  std::mutex mutex_;
  Allocations allocations_;
  std::vector<uint64_t> used_;  // by device
  const uint64_t limit_;
};

}  // namespace theseus::cuda
