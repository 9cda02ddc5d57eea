// THESEUS_TRACE of requests on a GPU: when they ran there, by events on their streams, not when they were called.
// Used under the communicator's lock.
#pragma once

#include <deque>
#include <vector>

#include "executor/cuda/cuda_device.h"
#include "runtime/calls/telemetry.h"

namespace theseus {

// Nothing here fails a request: one whose events cannot be had is left out of the trace.
class DeviceTrace {
 public:
  // Both outlive it.
  DeviceTrace(CudaDevice& device, Telemetry& telemetry);
  // Every kernel is done.
  ~DeviceTrace();
  DeviceTrace(const DeviceTrace&) = delete;
  DeviceTrace& operator=(const DeviceTrace&) = delete;

  // Before and after the work of a request, on a stream that is not being captured.
  void begin(cuda::Stream stream, std::vector<CallRecord> calls);
  void end(cuda::Stream stream) { bars_.back().end = mark(stream); }

 private:
  struct Bar {
    cuda::Event begin, end;  // null: it could not be recorded
    std::vector<CallRecord> calls;
  };
  cuda::Event mark(cuda::Stream stream);
  bool reached(cuda::Event event);
  // Takes over an event that is done, and returns its time on the host's clock; 0: not known.
  uint64_t advance_to(cuda::Event event);
  void write_oldest();

  CudaDevice& device_;
  Telemetry& telemetry_;
  std::deque<Bar> bars_;
  // Each event is timed from the one before: the driver's milliseconds are floats, too coarse for hours.
  cuda::Event last_ = nullptr;
  uint64_t last_ns_ = 0;
};

}  // namespace theseus
