#include "engines/device_trace.h"

#include <cmath>
#include <utility>

#include "base/clock.h"

namespace theseus {

DeviceTrace::DeviceTrace(cuda::Driver& driver, int device, cuda::Stream idle, Telemetry& telemetry)
    : driver_(driver), device_(device), telemetry_(telemetry) {
  if (idle != nullptr) {
    last_ = mark(idle);
    (void)driver_.synchronize(device_, idle);
  }
  last_ns_ = now_ns();
}

DeviceTrace::~DeviceTrace() {
  while (!bars_.empty()) write_oldest();
  if (last_ != nullptr) (void)driver_.destroy_event(device_, last_);
}

void DeviceTrace::collect() {
  while (!bars_.empty() && reached(bars_.front().end)) write_oldest();
}

void DeviceTrace::begin(cuda::Stream stream, std::vector<CallRecord> calls) {
  bars_.push_back({mark(stream), nullptr, std::move(calls)});
}

cuda::Event DeviceTrace::mark(cuda::Stream stream) {
  const Result<cuda::Event> event = driver_.create_event(device_, /*timing=*/true);
  if (!event.ok()) return nullptr;
  if (driver_.record(device_, *event, stream).ok()) return *event;
  (void)driver_.destroy_event(device_, *event);
  return nullptr;
}

bool DeviceTrace::reached(cuda::Event event) {
  if (event == nullptr) return true;
  const Result<bool> done = driver_.query(device_, event);
  return !done.ok() || *done;
}

uint64_t DeviceTrace::advance_to(cuda::Event event) {
  if (event == nullptr) return 0;
  if (last_ == nullptr) {
    last_ = event;
    return last_ns_;
  }
  uint64_t ns = 0;
  if (const Result<float> ms = driver_.elapsed(device_, last_, event); ms.ok()) {
    ns = last_ns_ += static_cast<uint64_t>(std::llround(static_cast<double>(*ms) * 1e6));
    std::swap(last_, event);
  }
  (void)driver_.destroy_event(device_, event);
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
