#include "transport/gpu/device_range.h"

#include "base/env.h"
#include "base/os/page_size.h"
#include "drivers/cuda/deferred_free.h"

namespace theseus {
namespace {

size_t to_next_page(uintptr_t offset) { return (page_bytes() - offset % page_bytes()) % page_bytes(); }

// Since Hopper, a GPU that reads a flag over PCIe sees what a NIC wrote before. Beside an Arm processor, the flag may
// take NVLink-C2C and overtake the data.
bool orders_remote_writes([[maybe_unused]] cuda::Driver& driver, [[maybe_unused]] int device) {
#if defined(__x86_64__)
  constexpr int kHopper = 90;
  const Result<cuda::DeviceInfo> gpu = driver.device_info(device);
  return gpu.ok() && gpu->sm >= kHopper;
#else
  return false;
#endif
}

}  // namespace

Result<std::unique_ptr<DeviceRange>> DeviceRange::allocate(const Gpu& gpu, size_t bytes) {
  bytes += to_next_page(bytes);
  const Result<void*> memory = cuda::DeferredFreeList::of(gpu.driver, gpu.device).allocate(bytes + page_bytes());
  if (!memory.ok()) return memory.status();
  uint8_t* const data = static_cast<uint8_t*>(*memory) + to_next_page(reinterpret_cast<uintptr_t>(*memory));
  return std::unique_ptr<DeviceRange>(new DeviceRange(gpu, *memory, data, bytes));
}

std::unique_ptr<DeviceRange> DeviceRange::around(const Gpu& gpu, const void* data, size_t bytes) {
  const size_t before = reinterpret_cast<uintptr_t>(data) % page_bytes();
  uint8_t* const start = static_cast<uint8_t*>(const_cast<void*>(data)) - before;
  return std::unique_ptr<DeviceRange>(
      new DeviceRange(gpu, nullptr, start, before + bytes + to_next_page(before + bytes)));
}

DeviceRange::DeviceRange(const Gpu& gpu, void* allocation, uint8_t* data, size_t bytes)
    : gpu_(gpu),
      allocation_(allocation),
      data_(data),
      bytes_(bytes),
      needs_flush_(settings::force_flush() || !orders_remote_writes(gpu.driver, gpu.device)) {
  if (!settings::dmabuf()) return;
  if (Result<Fd> exported = gpu.driver.export_dmabuf(gpu.device, data, bytes); exported.ok())
    dmabuf_ = std::move(*exported);
}

DeviceRange::~DeviceRange() {
  if (allocation_ != nullptr) cuda::DeferredFreeList::of(gpu_.driver, gpu_.device).add_memory(allocation_);
}

Status DeviceRange::copy(void* to, const void* from, size_t bytes) const {
  THESEUS_TRY(gpu_.driver.copy(gpu_.device, to, from, bytes, gpu_.stream));
  return gpu_.driver.synchronize(gpu_.device, gpu_.stream);
}

}  // namespace theseus
