// A region: one allocation that a rank keeps for one peer on its host, and that kernels of both write. It lies in the
// rank's GPU, or in pinned host memory where the two GPUs do not reach each other. The engine defines the contents.
//
// A region lives as long as either end holds it: inside a process by a reference count, between processes by the
// connection over which it was handed out. The importer closes that after unmapping, as does the kernel when a process
// exits. Nothing here waits for the other end, or for a kernel (cuda::DeferredFreeList).
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "base/result.h"
#include "bootstrap/socket.h"
#include "drivers/cuda/api.h"

namespace theseus {

enum class RegionKind : uint8_t { Device, Host };

struct RegionSize {
  size_t bytes = 0;   // a multiple of cuda::kExportBytes
  size_t zeroed = 0;  // so many bytes at its start are zero at first
};

class Region {
 public:
  // `exported`: the peer is another process. `stream` is used for a moment.
  static Result<std::shared_ptr<Region>> make(cuda::Driver& driver, int device, cuda::Stream stream, RegionKind kind,
                                              const RegionSize& size, bool exported);
  Region(cuda::Driver& driver, int device, RegionKind kind, size_t bytes)
      : driver_(driver), device_(device), kind_(kind), bytes_(bytes) {}
  ~Region();
  Region(const Region&) = delete;
  Region& operator=(const Region&) = delete;

  size_t device_bytes() const { return kind_ == RegionKind::Device ? bytes_ : 0; }
  // Whether another process has it mapped.
  bool imported() const;
  // Its address for kernels of a GPU of this process. Fails if that GPU cannot reach it.
  Result<void*> address_on(int device) const;

  // These answer the request of another process, without a driver call. If the answer cannot be sent, the requester
  // sees the connection end.
  void hand_out(Socket socket);
  static void refuse(const Socket& socket, const Status& why);

 private:
  Status allocate_on_device(cuda::Stream stream, size_t zeroed, bool exported);
  Status allocate_on_host();

  cuda::Driver& driver_;
  const int device_;
  const RegionKind kind_;
  const size_t bytes_;
  void* memory_ = nullptr;
  Result<cuda::IpcHandle> handle_ = cuda::IpcHandle{};  // a failure is the importer's to report
  std::vector<std::shared_ptr<Socket>> importers_;
};

// The region of another process, mapped here.
class ImportedRegion {
 public:
  // Takes the answer that `socket` has for a request. The region must have `bytes`.
  static Result<std::unique_ptr<ImportedRegion>> receive(cuda::Driver& driver, int device, Socket socket, size_t bytes,
                                                         const Deadline& deadline);
  ImportedRegion(cuda::Driver& driver, int device, size_t bytes, Socket owner)
      : driver_(driver), device_(device), bytes_(bytes), owner_(std::make_shared<Socket>(std::move(owner))) {}
  ~ImportedRegion();
  ImportedRegion(const ImportedRegion&) = delete;
  ImportedRegion& operator=(const ImportedRegion&) = delete;

  void* address() const { return address_; }

 private:
  Status map_host_memory(const Deadline& deadline);

  cuda::Driver& driver_;
  const int device_;
  const size_t bytes_;
  const std::shared_ptr<Socket> owner_;
  void* address_ = nullptr;  // on the device
  void* mapping_ = nullptr;  // of host memory, pinned
};

}  // namespace theseus
