#include "transport/verbs/flush.h"

#include "base/env.h"

#include <sched.h>

#include "base/clock.h"
#include "base/log.h"

namespace theseus::verbs {
namespace {

constexpr double kFlushSeconds = 0.5;
constexpr uint64_t kFlushBackoffNs = 1'000'000'000;
constexpr size_t kFlushRingBytes = 4096;

}  // namespace

// The driver is the last resort: another thread's call, such as cudaFree, can block it until the kernel has ended that
// waits for this very data.
Status WriteFlusher::flush(const Payload& buffer) {
  if (pair_ != nullptr || now_ns() >= retry_at_ns_) {
    const Status done = read(buffer);
    if (done.ok()) return done;
    THESEUS_INFO(kLogNet, "RDMA port %s cannot flush its writes: %s", port_.name().c_str(), done.message().c_str());
    pair_ = nullptr;
    retry_at_ns_ = now_ns() + kFlushBackoffNs;
  }
  return copy_payload({byte_.data()}, buffer, byte_.size());
}

Status WriteFlusher::open() {
  if (memory_ == nullptr) {
    Result<std::unique_ptr<Ring>> memory = Ring::make(kFlushRingBytes);
    if (!memory.ok()) return memory.status();
    memory_ = std::move(*memory);
  }
  THESEUS_TRY(memory_->register_with(port_));
  Result<std::shared_ptr<CompletionQueue>> queue = CompletionQueue::make(port_, 4, 0);
  if (!queue.ok()) return queue.status();
  queue_ = std::move(*queue);
  Result<std::shared_ptr<QueuePair>> pair = QueuePair::make(port_, queue_, 1, 1, 0);
  if (!pair.ok()) return pair.status();
  pair_ = std::move(*pair);
  return pair_->connect(pair_->address(), {0, static_cast<uint8_t>(settings::ib_sl())});
}

Status WriteFlusher::read(const Payload& buffer) {
  if (pair_ == nullptr) THESEUS_TRY(open());
  const abi::Segment into{reinterpret_cast<uintptr_t>(memory_->at(0)), 1, memory_->registration().local_key()};
  THESEUS_TRY(pair_->read(0, into, reinterpret_cast<uintptr_t>(buffer.data),
                          RailRegistrations::of(buffer, rail_).remote_key()));
  abi::Completion completion{};
  for (const Deadline deadline = Deadline::after(kFlushSeconds); queue_->poll({&completion, 1}).empty();
       sched_yield()) {
    if (deadline.expired() || !port_.up()) return Status::remote("a read from itself gets no answer");
  }
  return completion.status == 0 ? Status() : failure_of(completion);
}

}  // namespace theseus::verbs
