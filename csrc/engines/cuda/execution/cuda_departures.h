// Keeps kernels from waiting forever for ranks that have left, and still lets them receive what those ranks sent.
//
// For ranks of this host, it asks the kernels what they wait for (device::WaitReports). For the others, the proxy posts
// end markers (transport/gpu/end_marker.h). Neither calls the driver.
#pragma once

#include <cstddef>
#include <mutex>

#include "bootstrap/control/departures.h"
#include "engines/cuda/execution/cuda_device.h"

namespace theseus {

class CudaDepartures {
 public:
  // `device` outlives it.
  explicit CudaDepartures(CudaDevice& device) : device_(device) {}

  // Called periodically while kernels run, from any thread. Returns a rank that has left and that they wait for, or -1.
  // It probes the peers that have not left.
  int inspect(const Departures& departures);
  // The last rank that got an end marker; -1: none.
  int marked() const { return device_.proxy() == nullptr ? -1 : device_.proxy()->marked(); }

 private:
  void begin_query();
  bool is_awaited(const device::Link& link) const;

  CudaDevice& device_;
  std::mutex mutex_;
  device::U32 query_ = 0;
  int inspections_ = 0;
  size_t known_ = 0;  // departures, when that query began
};

}  // namespace theseus
