// Whole pages of a GPU's own memory, which a NIC reads and writes (GPUDirect RDMA).
#pragma once

#include <memory>

#include "drivers/cuda/api.h"
#include "transport/backend.h"

namespace theseus {

class DeviceRange final : public GpuBuffer {
 public:
  struct Gpu {
    cuda::Driver& driver;
    int device;
    cuda::Stream stream;  // for copies; it outlives the range
  };
  static Result<std::unique_ptr<DeviceRange>> allocate(const Gpu& gpu, size_t bytes);
  // The pages that hold these bytes of the user's.
  static std::unique_ptr<DeviceRange> around(const Gpu& gpu, const void* data, size_t bytes);
  // Gives allocated memory back when no kernel of the device waits for others.
  ~DeviceRange() override;
  DeviceRange(const DeviceRange&) = delete;
  DeviceRange& operator=(const DeviceRange&) = delete;

  uint8_t* data() const { return data_; }
  size_t bytes() const { return bytes_; }
  int dmabuf() const override { return dmabuf_.get(); }
  bool needs_flush() const override { return needs_flush_; }
  Status copy(void* to, const void* from, size_t bytes) const override;
  // A registration holds the dma-buf by itself.
  void close_dmabuf() { dmabuf_ = Fd(); }

 private:
  DeviceRange(const Gpu& gpu, void* allocation, uint8_t* data, size_t bytes);

  const Gpu gpu_;
  void* const allocation_;  // null: the memory is the user's
  uint8_t* const data_;
  const size_t bytes_;
  const bool needs_flush_;
  Fd dmabuf_;
};

}  // namespace theseus
