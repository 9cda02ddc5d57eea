#include "runtime/memory_kind_check.h"

#include <chrono>
#include <cstdint>

#include "base/env.h"
#include "base/notice.h"
#include "bootstrap/process_server.h"

namespace theseus {
namespace {

constexpr double kComparisonSeconds = 1;
constexpr int kComparisonsBeforeWarning = 3;
// All reports pass through rank 0, and a rank may have transfers with every other.
constexpr size_t kReportsPerComparison = 8;

}  // namespace

MemoryKindCheck::~MemoryKindCheck() {
  if (timer_ != 0) loop_->run([this] { loop_->remove_timer(timer_); });
}

void MemoryKindCheck::start(ControlPlane& plane, int rank, int ranks, double limit_seconds) {
  limit_seconds_ = limit_seconds;
  plane_ = &plane;
  loop_ = &ProcessServer::get().value()->loop();
  kinds_.emplace(rank, ranks);
  plane.on_message([this](int source, const std::string& message) {
    const std::lock_guard lock(mutex_);
    if (!kinds_.has_value()) return;
    kinds_->receive(source, message);
    start_timer();
  });
}

void MemoryKindCheck::count(bool on_gpu, const PointToPointCall* transfer) {
  const std::lock_guard lock(mutex_);
  if (!kinds_.has_value()) return;
  transfer == nullptr ? kinds_->add_collective(on_gpu) : kinds_->add_transfer(transfer->sends, transfer->peer, on_gpu);
  if (!on_gpu) start_timer();
}

void MemoryKindCheck::start_timer() {
  if (timer_ == 0) timer_ = loop_->add_timer(kComparisonSeconds, [this] { tick(); });
}

Status MemoryKindCheck::ended(Status outcome) {
  if (outcome.ok()) return outcome;
  const std::lock_guard lock(mutex_);
  if (kinds_.has_value() && !plane_->failed()) {
    kinds_->withdraw();
    send_reports(SIZE_MAX);
  }
  kinds_.reset();
  return outcome;
}

void MemoryKindCheck::flush() {
  // exit() may come from a signal handler that interrupted the lock's holder.
  const std::unique_lock lock(mutex_, std::chrono::system_clock::now() + std::chrono::seconds(1));
  if (lock.owns_lock()) send_reports(SIZE_MAX);
}

void MemoryKindCheck::send_reports(size_t most) {
  for (size_t sent = 0; sent < most && kinds_.has_value(); ++sent) {
    const std::optional<MemoryKinds::Report> report = kinds_->take_report();
    if (!report.has_value()) return;
    plane_->send_message(report->destination, report->message);
  }
}

void MemoryKindCheck::tick() {
  const std::unique_lock lock(mutex_, std::try_to_lock);
  if (!lock.owns_lock() || plane_->failed()) return;
  send_reports(kReportsPerComparison);
  if (!kinds_.has_value()) return;
  const MemoryKinds::Mismatch mismatch = kinds_->compare();
  if (mismatch.comparisons < kComparisonsBeforeWarning) return;
  // The program may be waiting for its stream or inside NCCL, where no error reaches it.
  if (!std::exchange(has_warned_, true)) warn_user(mismatch.message);
  if (mismatch.comparisons * kComparisonSeconds > limit_seconds_) {
    plane_->fail(Status::usage(mismatch.message));
  }
}

}  // namespace theseus
