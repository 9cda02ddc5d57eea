#include "net_plugin/tcp/gpu_copies.h"

#include <sched.h>

#include <algorithm>

#include "base/clock.h"
#include "base/env.h"
#include "transport/verbs/classes.h"

namespace theseus::nccl_net {

Result<std::unique_ptr<GpuCopies>> GpuCopies::open(const verbs::Port& port, size_t most_bytes) {
  auto copies = std::make_unique<GpuCopies>(port, most_bytes);
  THESEUS_TRY(copies->connect());
  return copies;
}

Status GpuCopies::connect() {
  using verbs::Registration;
  const Result<verbs::Domain> domain = registry_.domain(*port_);
  if (!domain.ok()) return domain.status();
  auto registration = Registration::make(*domain, staging_.data(), staging_.size(), Registration::Access::OrderedWrite);
  if (!registration.ok()) return registration.status();
  registration_ = std::move(*registration);
  const auto completions = verbs::CompletionQueue::make(*port_, 2, 0);
  if (!completions.ok()) return completions.status();
  completions_ = *completions;
  const auto pair = verbs::QueuePair::make(*domain, completions_, 1, 1, 0);
  if (!pair.ok()) return pair.status();
  pair_ = *pair;
  return pair_->connect(pair_->address(), verbs::class_of({}));
}

verbs::abi::Segment GpuCopies::staged(size_t bytes) const {
  return {reinterpret_cast<uintptr_t>(staging_.data()), static_cast<uint32_t>(bytes), registration_->local_key()};
}

Status GpuCopies::await_completion() {
  verbs::abi::Completion completion[1];
  const Deadline deadline = Deadline::after(settings::heartbeat_timeout());
  for (; completions_->poll(completion).empty(); sched_yield()) {
    if (deadline.expired()) return deadline.status(port_->name() + " to copy the memory of a GPU");
  }
  return completion[0].status == 0 ? Status() : verbs::failure_of(completion[0]);
}

Status GpuCopies::read(const uint8_t* from, size_t bytes, const Region& region) {
  THESEUS_TRY(pair_->read(0, staged(bytes), reinterpret_cast<uintptr_t>(from), region.keys[0]));
  return await_completion();
}

Status GpuCopies::from_gpu(uint8_t* to, const uint8_t* from, size_t bytes, const Region& region) {
  if (bytes > 0) THESEUS_TRY(read(from, bytes, region));
  std::copy_n(staging_.data(), bytes, to);
  return {};
}

// The read is the flush.
Status GpuCopies::to_gpu(uint8_t* to, const uint8_t* from, size_t bytes, const Region& region) {
  if (bytes == 0) return {};
  std::copy_n(from, bytes, staging_.data());
  THESEUS_TRY(pair_->write(
      {.from = staged(bytes), .to = reinterpret_cast<uintptr_t>(to), .remote_key = region.keys[0], .notifies = false}));
  THESEUS_TRY(await_completion());
  return read(to, 1, region);
}

}  // namespace theseus::nccl_net
