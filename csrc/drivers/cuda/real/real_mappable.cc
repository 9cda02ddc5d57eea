// Mappable memory, by the driver's virtual memory management. A mapping keeps its physical memory, so the handle is
// released at once.
#include <utility>

#include "drivers/cuda/real/real_driver.h"
#include "drivers/cuda/real/real_scope.h"

namespace theseus::cuda {
namespace {

constexpr int kPinnedAllocation = 1, kFileDescriptorHandle = 1, kDeviceLocation = 1, kReadAndWrite = 3;
constexpr int kRecommendedGranularity = 1;
constexpr int kRdmaWithMappings = 110;  // an attribute of devices

}  // namespace

Status RealDriver::check_mappable() const {
  if (table_.maps_memory) return {};
  return {Code::UnhandledCudaError, "this driver has no virtual memory management (cuMemMap)"};
}

Result<void*> RealDriver::map_handle(int device, CUmemHandle handle, const Mapping& mapping,
                                     const std::vector<int>& readers) {
  const size_t bytes = mapping.bytes;
  std::vector<CUmemAccessDesc> access;
  access.reserve(readers.size());
  for (const int reader : readers) access.push_back({{kDeviceLocation, reader}, kReadAndWrite});
  CUdeviceptr base = 0;
  const Status status = call(device, "map device memory", [&] {
    CUresult answer = table_.cuMemAddressReserve(&base, bytes, 0, 0, 0);
    if (answer != kCudaSuccess) return answer;
    answer = table_.cuMemMap(base, bytes, 0, handle, 0);
    if (answer == kCudaSuccess) {
      answer = table_.cuMemSetAccess(base, bytes, access.data(), access.size());
      if (answer != kCudaSuccess) table_.cuMemUnmap(base, bytes);
    }
    if (answer != kCudaSuccess) table_.cuMemAddressFree(base, bytes);
    return answer;
  });
  (void)call(device, "release a handle of device memory", table_.cuMemRelease, handle);
  if (!status.ok()) return status;
  const std::lock_guard lock(mutex_);
  mappings_[pointer(base)] = mapping;
  return pointer(base);
}

Result<void*> RealDriver::allocate_mappable(int device, size_t bytes) {
  THESEUS_TRY(check_mappable());
  const Result<int> rdma = attribute(device, kRdmaWithMappings);
  if (!rdma.ok()) return rdma.status();
  CUmemAllocationProp properties{kPinnedAllocation, kFileDescriptorHandle, {kDeviceLocation, device}};
  properties.rdma_capable = *rdma != 0 ? 1 : 0;
  size_t unit = 0;
  THESEUS_TRY(call(device, "ask for the granularity of device memory", table_.cuMemGetAllocationGranularity, &unit,
                   &properties, kRecommendedGranularity));
  const size_t rounded = (bytes + unit - 1) / unit * unit;
  if (bytes == 0 || rounded < bytes) {
    return Status::argument("cannot allocate " + std::to_string(bytes) + " bytes of device memory");
  }
  CUmemHandle handle = 0;
  THESEUS_TRY(call(device, "allocate device memory", table_.cuMemCreate, &handle, rounded, &properties, 0ULL));
  // cudaDeviceEnablePeerAccess does not cover such memory.
  std::vector<int> readers;
  for (int reader = 0; reader < device_count(); ++reader) {
    if (const Result<bool> reaches = can_access_peer(reader, device); reaches.ok() && *reaches)
      readers.push_back(reader);
  }
  return map_handle(device, handle, {rounded, /*imported=*/false}, readers);
}

Result<MappableExport> RealDriver::export_mappable(int device, const void* pointer) {
  THESEUS_TRY(check_mappable());
  CUdeviceptr base = 0;
  size_t bytes = 0;
  THESEUS_TRY(call(device, "find an allocation", table_.cuMemGetAddressRange, &base, &bytes, address(pointer)));
  CUmemHandle handle = 0;
  THESEUS_TRY(call(device, "share memory that is not from ncclMemAlloc or cuMemCreate",
                   table_.cuMemRetainAllocationHandle, &handle, cuda::pointer(base)));
  int descriptor = -1;
  const Status status = call(device, "export device memory", table_.cuMemExportToShareableHandle,
                             static_cast<void*>(&descriptor), handle, kFileDescriptorHandle, 0ULL);
  (void)call(device, "release a handle of device memory", table_.cuMemRelease, handle);
  if (!status.ok()) return status;
  return MappableExport{Fd(descriptor), cuda::pointer(base), bytes};
}

Result<void*> RealDriver::import_mappable(int device, const Fd& descriptor, size_t bytes) {
  THESEUS_TRY(check_mappable());
  CUmemHandle handle = 0;
  THESEUS_TRY(call(device, "import device memory", table_.cuMemImportFromShareableHandle, &handle,
                   pointer(static_cast<CUdeviceptr>(descriptor.get())), kFileDescriptorHandle));
  return map_handle(device, handle, {bytes, /*imported=*/true}, {device});
}

Result<Fd> RealDriver::export_dmabuf(int device, void* memory, size_t bytes) {
  constexpr int kDmaBufHandle = 1;
  if (table_.cuMemGetHandleForAddressRange == nullptr) return cuda_error("this driver has no dma-buf");
  int descriptor = -1;
  THESEUS_TRY(call(device, "export device memory as a dma-buf", table_.cuMemGetHandleForAddressRange,
                   static_cast<void*>(&descriptor), address(memory), bytes, kDmaBufHandle, 0ULL));
  return Fd(descriptor);
}

// Unlike cuMemFree, unmapping is not promised to wait for the kernels that use the memory.
Status RealDriver::unmap(int device, void* base, const Mapping& mapping) {
  const size_t bytes = mapping.bytes;
  if (!mapping.imported) THESEUS_TRY(call(device, "wait for the device", table_.cuCtxSynchronize));
  THESEUS_TRY(call(device, "unmap device memory", table_.cuMemUnmap, address(base), bytes));
  return call(device, "release addresses", table_.cuMemAddressFree, address(base), bytes);
}

}  // namespace theseus::cuda
