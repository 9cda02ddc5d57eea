#include "runtime/device_watch.h"

#include <chrono>

#include "base/exit.h"
#include "base/thread.h"
#include "runtime/drive.h"

namespace theseus {

DeviceWatch::~DeviceWatch() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  stop_.notify_one();
  thread_.join();
}

void DeviceWatch::main() {
  become_library_thread("theseus-gpu");
  constexpr std::chrono::milliseconds kBetweenLooks{100};
  std::unique_lock lock(mutex_);
  while (!stop_.wait_for(lock, kBetweenLooks, [this] { return stopping_; })) {
    const ExitDelay delay;  // a driver that is shutting down is no failure
    if (!delay.granted() || impl_.failed.load(std::memory_order_acquire) || !impl_.check_device().ok()) return;
    if (const Status status = look(now_ns()); !status.ok()) (void)impl_.fail(status);
  }
}

Status DeviceWatch::look(uint64_t now) {
  const Result<CudaExecution::Unfinished> oldest = impl_.device->oldest_unfinished();
  if (!oldest.ok()) return oldest.status();
  if (oldest->number != oldest_) {
    oldest_ = oldest->number;
    since_ns_ = now;
    impl_.report_waiting(nullptr);
  }
  if (oldest_ == 0) return {};
  if (now - since_ns_ > kLongWaitNs && oldest->tag.has_value()) impl_.report_waiting(&*oldest->tag);
  return impl_.check_timeout(now - since_ns_);
}

}  // namespace theseus
