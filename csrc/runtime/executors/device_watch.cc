#include "runtime/executors/device_watch.h"

#include <chrono>

#include "base/os/exit.h"
#include "base/os/thread.h"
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
  const bool stalled = oldest->number != 0 && oldest->number == oldest_;
  // What graphs replay is not known here, so with one of them kernels may be waiting at any time.
  if (impl_.someone_left && (stalled || impl_.device->has_captured() || impl_.device->has_backlog())) {
    THESEUS_TRY(check_departures(stalled ? oldest->tag : std::nullopt));
  }
  if (oldest->number != oldest_) {
    oldest_ = oldest->number;
    since_ns_ = now;
    impl_.report_waiting(nullptr);
  }
  if (oldest_ == 0) return {};
  if (now - since_ns_ > kLongWaitNs && oldest->tag.has_value()) impl_.report_waiting(&*oldest->tag);
  return impl_.check_timeout(now - since_ns_);
}

Status DeviceWatch::check_departures(const std::optional<SignatureTag>& stalled) {
  const Result<int> stuck_on = impl_.device->release_kernels();
  if (!stuck_on.ok()) return stuck_on.status();
  if (const auto gone = impl_.departures->find(*stuck_on); gone.has_value()) return impl_.stop_for(*gone);
  if (stalled.has_value() && impl_.lacks_a_rank(stalled->signature)) return impl_.stop_for(impl_.main_departure());
  return {};
}

}  // namespace theseus
