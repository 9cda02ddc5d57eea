// Keeps kernels from waiting forever for ranks that have left, and still lets them receive what those ranks sent.
//
// The host posts an end marker (transport/gpu/end_marker.h) behind the last message of such a rank. This class does so
// for ranks of this host, by copies on a stream of its own; the proxy does so for the others.
#pragma once

#include <atomic>
#include <cstdint>
#include <set>

#include "bootstrap/control/departures.h"
#include "engines/cuda/execution/cuda_device.h"

namespace theseus {

class CudaDepartures {
 public:
  // `device` outlives it.
  explicit CudaDepartures(CudaDevice& device) : device_(device) {}
  ~CudaDepartures();
  CudaDepartures(const CudaDepartures&) = delete;
  CudaDepartures& operator=(const CudaDepartures&) = delete;

  // One thread calls this periodically while kernels run. It posts the markers that are due, and probes the peers that
  // have not left. Returns a rank that blocks kernels in a way that no marker can end (it left a full link unread, or a
  // message unfinished), or -1.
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
  cuda::Stream stream_ = nullptr;       // the device's own stream may be blocked by a barrier
  std::set<const device::U64*> ended_;  // incoming ends with a marker, by Link::posted
  std::atomic<int> marked_{-1};
};

}  // namespace theseus
