#include "transport/verbs/flush.h"

#include "base/env.h"

#include <sched.h>

#include "base/clock.h"
#include "base/log.h"

namespace theseus::verbs {
namespace {

constexpr double kFlushSeconds = 0.5;
constexpr uint64_t kFlushBackoffNs = 1'000'000'000;

}  // namespace

Status LoopbackReader::open() {
  if (registration_ == nullptr) {
    page_ = std::make_unique<Page>();
    Result<std::unique_ptr<Registration>> made =
        Registration::make(domain_, &page_->byte, 1, Registration::Access::OrderedWrite);
    if (!made.ok()) return made.status();
    registration_ = std::move(*made);
  }
  Result<std::shared_ptr<CompletionQueue>> queue =
      CompletionQueue::make(domain_.port(), static_cast<int>(depth_) + 1, 0);
  if (!queue.ok()) return queue.status();
  queue_ = std::move(*queue);
  Result<std::shared_ptr<QueuePair>> pair = QueuePair::make(domain_, queue_, depth_, 1, 0);
  if (!pair.ok()) return pair.status();
  THESEUS_TRY((*pair)->connect((*pair)->address(), {0, static_cast<uint8_t>(settings::ib_sl())}));
  pair_ = std::move(*pair);
  return {};
}

Status LoopbackReader::read(const void* address, uint32_t remote_key) {
  if (pair_ == nullptr) THESEUS_TRY(open());
  const abi::Segment into{reinterpret_cast<uintptr_t>(&page_->byte), 1, registration_->local_key()};
  return pair_->read(0, into, reinterpret_cast<uintptr_t>(address), remote_key);
}

Result<size_t> LoopbackReader::poll() {
  abi::Completion room[8];
  const std::span<abi::Completion> completions = queue_->poll(room);
  for (const abi::Completion& completion : completions) {
    if (completion.status != 0) return failure_of(completion);
  }
  return completions.size();
}

// A port that has just failed cannot read. A copy then tries it once more, then another NIC, and last the driver.
Status WriteFlusher::flush(const Payload& buffer) {
  if (retry_at_ns_ == 0 || now_ns() >= retry_at_ns_) {
    const Status done = read(buffer);
    if (done.ok()) return done;
    THESEUS_INFO(kLogNet, "RDMA port %s cannot flush its writes: %s", port_.name().c_str(), done.message().c_str());
    reader_.close();
    retry_at_ns_ = now_ns() + kFlushBackoffNs;
  }
  return copy_payload({byte_.data()}, buffer, byte_.size());
}

Status WriteFlusher::read(const Payload& buffer) {
  THESEUS_TRY(reader_.read(buffer.data, RailRegistrations::of(buffer, rail_).remote_key()));
  for (const Deadline deadline = Deadline::after(kFlushSeconds);; sched_yield()) {
    const Result<size_t> completed = reader_.poll();
    if (!completed.ok() || *completed > 0) return completed.status();
    if (deadline.expired() || !port_.up()) return Status::remote("a read from itself gets no answer");
  }
}

}  // namespace theseus::verbs
