#include "transport/verbs/nic_copies.h"

#include <poll.h>
#include <sched.h>

#include <algorithm>
#include <cstdlib>
#include <string_view>

#include "base/clock.h"
#include "base/env.h"
#include "base/log.h"
#include "transport/verbs/classes.h"

namespace theseus::verbs {
namespace {

constexpr size_t kStagingBytes = 256 << 10;
constexpr double kCopySeconds = 0.5;
constexpr double kLongestWaitForNic = 10;  // seconds; an abort waits as long
constexpr uint64_t kLeastCopyBackoffNs = 5'000'000'000;
constexpr uint64_t kMostCopyBackoffNs = 300'000'000'000;

}  // namespace

Status LoopbackCopier::open() {
  if (registration_ == nullptr) {
    staging_.resize(kStagingBytes);
    auto registration =
        Registration::make(domain_, staging_.data(), staging_.size(), Registration::Access::OrderedWrite);
    if (!registration.ok()) return registration.status();
    registration_ = std::move(*registration);
  }
  const auto completions = CompletionQueue::make(domain_.port(), 2, 0);
  if (!completions.ok()) return completions.status();
  completions_ = *completions;
  const auto pair = QueuePair::make(domain_, completions_, 1, 1, 0);
  if (!pair.ok()) return pair.status();
  pair_ = *pair;
  return pair_->connect(pair_->address(), class_of({}));
}

abi::Segment LoopbackCopier::staged(size_t bytes) const {
  return {reinterpret_cast<uintptr_t>(staging_.data()), static_cast<uint32_t>(bytes), registration_->local_key()};
}

Status LoopbackCopier::await_completion() {
  abi::Completion completion[1];
  const Deadline deadline = Deadline::after(seconds_);
  // It polls once more after the deadline, since this thread may have been paused.
  for (bool is_late = false; completions_->poll(completion).empty(); sched_yield()) {
    if (is_late) return deadline.status("a copy of GPU memory by " + domain_.port().name());
    is_late = deadline.expired();
  }
  return completion[0].status == 0 ? Status() : failure_of(completion[0]);
}

Status LoopbackCopier::read(const uint8_t* from, size_t bytes, uint32_t remote_key) {
  THESEUS_TRY(pair_->read(0, staged(bytes), reinterpret_cast<uintptr_t>(from), remote_key));
  return await_completion();
}

Status LoopbackCopier::copy_piece(const GpuCopy& piece, uint32_t remote_key) {
  if (!piece.to_gpu) {
    THESEUS_TRY(read(piece.from, piece.bytes, remote_key));
    std::copy_n(staging_.data(), piece.bytes, piece.to);
    return {};
  }
  std::copy_n(piece.from, piece.bytes, staging_.data());
  THESEUS_TRY(pair_->write({.from = staged(piece.bytes),
                            .to = reinterpret_cast<uintptr_t>(piece.to),
                            .remote_key = remote_key,
                            .notifies = false}));
  THESEUS_TRY(await_completion());
  return read(piece.to, 1, remote_key);  // flushes the write
}

Status LoopbackCopier::copy(const GpuCopy& copy, uint32_t remote_key) {
  Status status = pair_ == nullptr ? open() : Status();
  for (size_t done = 0; status.ok() && done < copy.bytes; done += kStagingBytes) {
    status = copy_piece({copy.to + done, copy.from + done, std::min(kStagingBytes, copy.bytes - done), copy.to_gpu},
                        remote_key);
  }
  if (!status.ok()) pair_ = nullptr;
  return status;
}

bool NicCopies::copy_by(Nic& nic, const GpuCopy& copy, const Registration& registration) {
  const Port& port = registration.domain().port();
  if (!port.up()) return false;
  if (nic.copier == nullptr) nic.copier = std::make_unique<LoopbackCopier>(registration.domain(), kCopySeconds);
  const Status status = nic.copier->copy(copy, registration.remote_key());
  if (!status.ok())
    THESEUS_INFO(kLogNet, "RDMA port %s cannot copy GPU memory: %s", port.name().c_str(), status.message().c_str());
  nic.backoff_ns = status.ok() ? 0 : std::clamp(2 * nic.backoff_ns, kLeastCopyBackoffNs, kMostCopyBackoffNs);
  nic.retry_at_ns = now_ns() + nic.backoff_ns;
  return status.ok();
}

// When the NIC that has worked fails, one that had failed before may be back, so the backoff is set aside once.
Result<bool> NicCopies::copy(const GpuCopy& copy, std::span<const Registration* const> registrations) {
  const std::lock_guard lock(mutex_);
  const auto try_all = [&](uint64_t due_by_ns) {
    return std::ranges::any_of(registrations, [&](const Registration* each) {
      Nic& nic = nics_[each->domain().get()];
      return nic.retry_at_ns <= due_by_ns && copy_by(nic, copy, *each);
    });
  };
  has_worked_ = try_all(now_ns()) || (has_worked_ && try_all(UINT64_MAX));
  has_waited_ &= !has_worked_;
  // With one hardware queue, the driver's copy would wait for ever. So NICs that are down get time to come back.
  const char* const queues = std::getenv("CUDA_DEVICE_MAX_CONNECTIONS");
  if (has_worked_ || queues == nullptr || std::string_view(queues) != "1") return has_worked_;
  const Deadline deadline = Deadline::after(std::min(settings::heartbeat_timeout(), kLongestWaitForNic));
  for (; !has_waited_ && !deadline.expired(); poll(nullptr, 0, 10)) {
    if (try_all(UINT64_MAX)) return has_worked_ = true;
  }
  if (!has_waited_) nics_.clear();  // the wait has driven their backoffs to the longest
  has_waited_ = true;
  // Failover would take a system error for a lack of memory, and try again without end.
  return Status::remote(
      "no RDMA port can copy GPU memory for failover, nor can CUDA under CUDA_DEVICE_MAX_CONNECTIONS=1; "
      "NCCL_NET_GDR_LEVEL=LOC avoids such copies");
}

}  // namespace theseus::verbs
