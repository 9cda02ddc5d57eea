#include "engines/nccl/nccl_activity.h"

#include <utility>

#include "engines/nccl/library_choice.h"

namespace theseus {

NcclActivity::NcclActivity(cuda::Driver& driver, int device, bool always)
    : driver_(driver), device_(device), always_(always), activity_(cuda::DeviceActivity::of(driver, device)) {
  activity_.add(*this);
}

NcclActivity::~NcclActivity() {
  activity_.remove(*this);
  if (last_ != nullptr) (void)driver_.destroy_event(device_, last_);
}

void NcclActivity::begin() {
  launching_ = always_ || process_has_kernels();
  if (launching_) activity_.begin_launch();
}

Status NcclActivity::end(void* stream) {
  if (!std::exchange(launching_, false)) return {};
  Status status = mark(static_cast<cuda::Stream>(stream));
  activity_.end_launch();
  return status;
}

Status NcclActivity::mark(cuda::Stream stream) {
  const Result<cuda::Capture> capture = driver_.capture(device_, stream);
  if (!capture.ok()) return capture.status();
  if (capture->state != cuda::Capture::State::None) {
    captured_ = true;
    return {};
  }
  const Result<cuda::Event> event = last_ != nullptr ? last_.load() : driver_.create_event(device_);
  if (!event.ok()) return event.status();
  last_ = *event;
  return driver_.record(device_, *event, stream);
}

Status NcclActivity::wait() { return last_ == nullptr ? Status() : driver_.synchronize(device_, last_.load()); }

// Without this library's kernels, the process frees memory only where it would on NCCL alone.
bool NcclActivity::busy() const {
  if (!process_has_kernels()) return false;
  if (captured_ || last_ == nullptr) return captured_;
  const Result<bool> done = driver_.query(device_, last_.load());
  return done.ok() && !*done;
}

}  // namespace theseus
