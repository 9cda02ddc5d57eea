// Does for requests on a GPU what Backoff (drive.h) does for those on the host, where the caller's thread waits.
//
// A call on a GPU returns at once, and its program then waits inside CUDA, where nothing of ours runs. So a thread
// looks at what was launched: it passes on what kernels found wrong, tells the other ranks which request does not end,
// releases kernels that wait for ranks that have left, and keeps the timeout. Not the process's watch thread: a call of
// the driver may block, and heartbeats must not.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <mutex>
#include <optional>
#include <thread>

#include "runtime/communicator.h"
#include "transport/port.h"

namespace theseus {

class DeviceWatch {
 public:
  // `impl` has a device and a control plane, and outlives it.
  explicit DeviceWatch(Communicator::Impl& impl) : impl_(impl), thread_([this] { main(); }) {}
  ~DeviceWatch();
  DeviceWatch(const DeviceWatch&) = delete;
  DeviceWatch& operator=(const DeviceWatch&) = delete;

 private:
  void main();
  // Not ok: the communicator is to fail.
  Status look(uint64_t now);
  // `stalled`: the request that has not ended since the last look, if any.
  Status check_departures(const std::optional<SignatureTag>& stalled);

  Communicator::Impl& impl_;
  uint64_t oldest_ = 0;    // CudaExecution::Unfinished::number at the last look
  uint64_t since_ns_ = 0;  // of the first look that found it
  std::mutex mutex_;
  std::condition_variable stop_;
  bool stopping_ = false;
  std::thread thread_;  // last: it uses the others
};

}  // namespace theseus
