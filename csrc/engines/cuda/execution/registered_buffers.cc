#include "engines/cuda/execution/registered_buffers.h"

#include <iterator>
#include <vector>

#include "base/clock.h"
#include "base/log.h"

namespace theseus {

bool RegisteredBuffers::add(const void* data, size_t bytes) {
  if (loans_ == nullptr) return false;
  loans_->poll();
  Result<std::shared_ptr<Loan>> loan = loans_->lend(data, bytes);
  if (!loan.ok()) {
    THESEUS_INFO(kLogInit, "peers will not read the buffer at %p in place: %s", data, loan.status().message().c_str());
    return false;
  }
  buffers_.emplace(data, std::make_shared<RegisteredBuffer>(RegisteredBuffer{std::move(*loan), {}}));
  return true;
}

void RegisteredBuffers::remove(const void* data) {
  buffers_.extract(data);
  loans_->poll();
}

// A poll is a system call for each peer that has registered something.
void RegisteredBuffers::poll() {
  constexpr uint64_t kPeriodNs = 1'000'000;
  const uint64_t now = now_ns();
  if (loans_ == nullptr || now < next_poll_ns_) return;
  next_poll_ns_ = now + kPeriodNs;
  loans_->poll();
}

std::shared_ptr<RegisteredBuffer> RegisteredBuffers::find(const void* data, size_t bytes) {
  const auto next = buffers_.upper_bound(data);
  if (next == buffers_.begin()) return nullptr;
  const std::shared_ptr<RegisteredBuffer>& buffer = std::prev(next)->second;
  if (!buffer->loan->ready() || !buffer->loan->contains(data, bytes)) return nullptr;
  if (buffer->views.get() != nullptr) return buffer;
  std::vector<device::U64> views(buffer->loan->offsets().size() + 1);
  for (const auto& [peer, offset] : buffer->loan->offsets()) views[static_cast<size_t>(peer)] = offset;
  Result<DeviceMemory> uploaded =
      device_.upload(views.data(), views.size() * sizeof(device::U64), DevicePool::Lifetime::Communicator);
  if (!uploaded.ok()) return nullptr;
  buffer->views = std::move(*uploaded);
  return buffer;
}

}  // namespace theseus
