// Shows DeviceActivity the kernels of a communicator that runs on the real NCCL alone. Other communicators of the
// process may use this library's kernels, and must not load a module or free memory while one of NCCL's waits for a
// peer.
#pragma once

#include <atomic>

#include "drivers/cuda/device_activity.h"

namespace theseus {

class NcclActivity final : public cuda::DeviceActivity::Source {
 public:
  // `always`: follow the kernels also in a process without such communicators, for wait().
  NcclActivity(cuda::Driver& driver, int device, bool always);
  ~NcclActivity();
  NcclActivity(const NcclActivity&) = delete;
  NcclActivity& operator=(const NcclActivity&) = delete;

  // Around the calls of a batch, under the communicator's lock. They do nothing in a process without such kernels.
  void begin();
  Status end(void* stream);
  bool busy() const override;
  // For the kernels that it has followed, outside graphs.
  Status wait();

 private:
  Status mark(cuda::Stream stream);

  cuda::Driver& driver_;
  const int device_;
  const bool always_;
  cuda::DeviceActivity& activity_;
  bool launching_ = false;
  std::atomic<cuda::Event> last_{nullptr};  // NCCL runs a communicator's kernels in order, so one event is enough
  std::atomic<bool> captured_{false};       // a graph may launch them at any time
};

}  // namespace theseus
