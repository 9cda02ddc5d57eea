#include "engines/cuda/device_trace.h"

#include <cmath>
#include <utility>

#include "base/clock.h"

namespace theseus {

DeviceTrace::DeviceTrace(CudaDevice& device, Telemetry& telemetry) : device_(device), telemetry_(telemetry) {
  last_ = mark(device_.stream());
  (void)device_.driver().synchronize(device_.ordinal(), device_.stream());
  last_ns_ = now_ns();
}

DeviceTrace::~DeviceTrace() {
  while (!bars_.empty()) write_oldest();
  if (last_ != nullptr) (void)device_.driver().destroy_event(device_.ordinal(), last_);
}

void DeviceTrace::collect() {
  while (!bars_.empty() && reached(bars_.front().end)) write_oldest();
}

void DeviceTrace::begin(cuda::Stream stream, std::vector<CallRecord> calls) {
  bars_.push_back({mark(stream), nullptr, std::move(calls)});
}

cuda::Event DeviceTrace::mark(cuda::Stream stream) {
  const Result<cuda::Event> event = device_.driver().create_event(device_.ordinal(), /*timing=*/true);
  if (!event.ok()) return nullptr;
  if (device_.driver().record(device_.ordinal(), *event, stream).ok()) return *event;
  (void)device_.driver().destroy_event(device_.ordinal(), *event);
  return nullptr;
}

bool DeviceTrace::reached(cuda::Event event) {
  if (event == nullptr) return true;
  const Result<bool> done = device_.driver().query(device_.ordinal(), event);
  return !done.ok() || *done;
}

uint64_t DeviceTrace::advance_to(cuda::Event event) {
  if (event == nullptr) return 0;
  uint64_t ns = 0;
  if (last_ != nullptr) {
    if (const Result<float> ms = device_.driver().elapsed(device_.ordinal(), last_, event); ms.ok()) {
      ns = last_ns_ += static_cast<uint64_t>(std::llround(static_cast<double>(*ms) * 1e6));
      std::swap(last_, event);
    }
  }
  (void)device_.driver().destroy_event(device_.ordinal(), event);
  return ns;
}

void DeviceTrace::write_oldest() {
  const Bar& bar = bars_.front();
  const uint64_t begin_ns = advance_to(bar.begin);
  const uint64_t end_ns = advance_to(bar.end);
  const bool known = begin_ns != 0 && end_ns != 0;
  for (const CallRecord& call : bar.calls) telemetry_.trace(call, known ? begin_ns : 0, known ? end_ns : 0);
  bars_.pop_front();
}

}  // namespace theseus
