#include "engines/cuda/device_monitor.h"

#include <chrono>
#include <utility>

#include "base/os/exit.h"
#include "base/os/thread.h"
#include "bootstrap/process_server.h"

namespace theseus {

DeviceMonitor::DeviceMonitor(const CommParts& parts, CudaDevice& device, const CudaExecution& execution,
                             const CudaTransfers& transfers)
    : parts_(parts), device_(device), execution_(execution), transfers_(transfers), departures_(device) {
  ControlPlane* const plane = parts.control.plane();
  if (plane == nullptr) return;
  plane->on_calls([this, plane](const std::string& others) {
    if (const Status compared = history_.compare(others); !compared.ok()) plane->fail(compared);
  });
}

void DeviceMonitor::start() {
  if (parts_.control.plane() == nullptr) return;
  constexpr double kPeriodSeconds = 0.5;
  thread_ = std::thread([this] { main(); });
  loop_ = &ProcessServer::get().value()->loop();
  timer_ = loop_->add_timer(kPeriodSeconds, [this] { check_blocked(); });
}

void DeviceMonitor::stop() {
  if (EventLoop* const loop = std::exchange(loop_, nullptr); loop != nullptr) {
    loop->remove_timer(timer_);
    loop->run([] {});  // the timer is not running any more
  }
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  stop_.notify_one();
  if (thread_.joinable()) thread_.join();
  const std::lock_guard wait_for_checks(checking_);
}

Status DeviceMonitor::check() {
  const uint64_t word = device_.fault();  // read once: a kernel may report at any time
  const device::Fault fault = device::fault_of(word);
  if (fault == device::Fault::None) return {};
  const std::shared_lock alive(checking_);
  if (fault == device::Fault::WrongKernel) {
    return parts_.control.fail(Status::internal("a kernel was given a request of another kind"));
  }
  // A kernel that finds the end marker of a departed rank reports a message of another call.
  const bool in_transfer = fault == device::Fault::OtherTransfer;
  THESEUS_TRY(parts_.departed.check_rank(in_transfer ? transfers_.missed_rank(word) : departures_.marked()));
  return in_transfer ? parts_.control.fail(transfers_.fault(word)) : name_mismatch();
}

// The kernel cannot tell which calls differ, but a rank that compares its history with this one's can.
Status DeviceMonitor::name_mismatch() {
  constexpr double kAnswerSeconds = 2;
  ControlPlane* const plane = parts_.control.plane();
  if (const Status named = plane == nullptr ? Status() : plane->show_calls(history_.encode(), kAnswerSeconds);
      !named.ok()) {
    parts_.state.set_failure(named);
    return parts_.state.failure();
  }
  return parts_.control.fail(Status::usage("mismatched calls: rank " + std::to_string(parts_.team.rank) +
                                           " got a message of another call: all ranks must make the same calls, and "
                                           "replay CUDA graphs, in the same order"));
}

void DeviceMonitor::main() {
  become_library_thread("theseus-gpu");
  constexpr std::chrono::milliseconds kPeriod{100};
  std::unique_lock lock(mutex_);
  while (!stop_.wait_for(lock, kPeriod, [this] { return stopping_; })) {
    const ExitDelay delay;  // a driver that is shutting down is not a failure
    if (!delay.granted() || parts_.state.failed() || !check().ok()) return;
    polling_since_ns_.store(now_ns());
    const Status status = poll(now_ns());
    polling_since_ns_.store(0);
    if (!status.ok()) (void)parts_.control.fail(status);
  }
}

// Stands in for the thread while the program blocks the driver.
void DeviceMonitor::check_blocked() {
  constexpr uint64_t kBlockedNs = 1'000'000'000;
  const uint64_t since = polling_since_ns_.load();
  if (since == 0 || parts_.state.failed()) return;
  const uint64_t blocked = now_ns() - since;
  if (blocked < kBlockedNs) return;
  if (const auto lost = parts_.departed.first_abnormal(); lost.has_value()) {
    (void)parts_.control.stop_for(*lost);
  } else if (const Status timely = parts_.waiter.check_timeout(blocked); !timely.ok()) {
    (void)parts_.control.fail(timely);
  } else if (parts_.departed.any()) {
    (void)(device_.fault() == 0 ? check_departures(std::nullopt) : parts_.departed.check_rank(departures_.marked()));
  }
}

Status DeviceMonitor::poll(uint64_t now) {
  const Result<CudaExecution::Unfinished> oldest = execution_.oldest_unfinished();
  if (!oldest.ok()) return oldest.status();
  const bool stalled = oldest->number != 0 && oldest->number == oldest_;
  // Replays of CUDA graphs are invisible here, so after a capture a kernel may be waiting at any time.
  if (parts_.departed.any() &&
      (stalled || execution_.has_captured() || (device_.proxy() != nullptr && device_.proxy()->backlogged()))) {
    THESEUS_TRY(check_departures(stalled ? oldest->tag : std::nullopt));
  }
  if (oldest->number != oldest_) {
    oldest_ = oldest->number;
    since_ns_ = now;
    parts_.control.report_waiting(nullptr);
    parts_.state.calls().end_wait(now);
  }
  if (oldest_ == 0) return {};
  if (stalled) {
    parts_.state.calls().begin_wait(since_ns_);
    const uint32_t request = oldest->tag.has_value() ? oldest->tag->signature.request : 0;
    parts_.state.calls().show_wait({WaitKind::Call, request, since_ns_, since_ns_});
  }
  if (now - since_ns_ > kLongWaitNs && oldest->tag.has_value()) parts_.control.report_waiting(&*oldest->tag);
  return parts_.waiter.check_timeout(now - since_ns_);
}

Status DeviceMonitor::check_departures(const std::optional<SignatureTag>& stalled) {
  THESEUS_TRY(parts_.departed.check_rank(departures_.inspect(*parts_.control.departures())));
  return stalled.has_value() ? parts_.departed.check_collective(stalled->signature) : Status();
}

}  // namespace theseus
