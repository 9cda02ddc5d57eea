// Keeps kernels from waiting for ever for ranks that have left, and still lets them take what those ranks sent.
//
// Behind the last message of such a rank the host posts an end marker (transport/gpu/end_marker.h): here for ranks of
// this host, by copies on a stream of its own, and in the proxy for the others.
#pragma once

#include <atomic>
#include <cstdint>
#include <set>

#include "executor/cuda/cuda_device.h"
#include "net/control/departures.h"

namespace theseus {

class CudaDepartures {
 public:
  // `device` outlives it.
  explicit CudaDepartures(CudaDevice& device) : device_(device) {}
  ~CudaDepartures();
  CudaDepartures(const CudaDepartures&) = delete;
  CudaDepartures& operator=(const CudaDepartures&) = delete;

  // To be called again and again, by one thread, while kernels run. Posts the markers that are due, and probes the
  // peers that have not left. Returns a rank for which kernels cannot be released by a marker, or -1: it left a full
  // link unread, or a message unfinished.
  Result<int> inspect(const Departures& departures);
  // The last rank that got a marker; -1: none. From any thread.
  int marked() const;

 private:
  enum class Slot { Empty, Partial, Whole };

  // Whether kernels are stuck on this end.
  Result<bool> inspect(const CudaDevice::End& end);
  Result<Slot> state_of(const device::Link& link, uint64_t number);
  Status post_marker(const CudaDevice::End& end, uint64_t number);
  Status copy(void* to, const void* from, size_t bytes);

  CudaDevice& device_;
  cuda::Stream stream_ = nullptr;       // the device's own may hold a barrier that waits
  std::set<const device::U64*> ended_;  // incoming ends with a marker, by Link::posted
  std::atomic<int> marked_{-1};
};

}  // namespace theseus
