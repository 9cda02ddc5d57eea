// Times calls on a GPU, for THESEUS_TRACE and the tuner, by events on their streams. So a bar shows when a call ran,
// not when it was made. Used under the communicator's lock.
#pragma once

#include <deque>
#include <vector>

#include "drivers/cuda/api.h"
#include "ranks/calls/telemetry.h"

namespace theseus {

// Tracing never fails a call: one whose events cannot be recorded is left out.
class DeviceTrace {
 public:
  // It waits for the stream `idle`, which relates the GPU's clock to the host's. Null: only durations are right.
  DeviceTrace(cuda::Driver& driver, int device, cuda::Stream idle, Telemetry& telemetry);
  // All kernels must be done.
  ~DeviceTrace();
  DeviceTrace(const DeviceTrace&) = delete;
  DeviceTrace& operator=(const DeviceTrace&) = delete;

  // Reports the calls that have ended.
  void collect();
  bool has_open_calls() const { return !bars_.empty(); }
  // Call before and after the work of one launch, on a stream that is not being captured.
  void begin(cuda::Stream stream, std::vector<CallRecord> calls);
  void end(cuda::Stream stream) { bars_.back().end = mark(stream); }

 private:
  struct Bar {
    cuda::Event begin, end;  // null: it could not be recorded
    std::vector<CallRecord> calls;
  };
  cuda::Event mark(cuda::Stream stream);
  bool reached(cuda::Event event);
  // Takes ownership of a completed event, and returns its time on the host's clock; 0: unknown.
  uint64_t advance_to(cuda::Event event);
  void write_oldest();

  cuda::Driver& driver_;
  const int device_;
  Telemetry& telemetry_;
  std::deque<Bar> bars_;
  // Each event is timed from the one before: the driver's milliseconds are floats, too coarse for hours.
  cuda::Event last_ = nullptr;
  uint64_t last_ns_ = 0;
};

}  // namespace theseus
