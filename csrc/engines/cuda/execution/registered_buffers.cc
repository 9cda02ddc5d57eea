#include "engines/cuda/execution/registered_buffers.h"

#include <iterator>
#include <vector>

#include "base/clock.h"
#include "base/log.h"

namespace theseus {

Status RegisteredBuffers::lend(const void* data, RegisteredBuffer& buffer) {
  if (!device_.reaches_local_peers()) return Status::usage("the GPUs of this host do not reach each other's memory");
  if (Proxy* const proxy = device_.proxy(); proxy != nullptr) {
    const Result<cuda::PointerInfo> info = device_.driver().pointer_info(data);
    if (!info.ok() || info->kind != cuda::PointerKind::Device) return Status::usage("it is not a GPU's own memory");
    THESEUS_TRY(proxy->register_buffer(data, buffer.bytes));
    buffer.with_nics = {data, [proxy](const void* start) { proxy->deregister_buffer(start); }};
  }
  if (loans_ == nullptr) return {};
  loans_->poll();
  Result<std::shared_ptr<Loan>> loan = loans_->lend(data, buffer.bytes);
  if (loan.ok()) buffer.loan = std::move(*loan);
  return loan.status();
}

bool RegisteredBuffers::add(const void* data, size_t bytes) {
  if (ranks_ == 1) return false;
  auto buffer = std::make_shared<RegisteredBuffer>();
  buffer->bytes = bytes;
  if (const Status lent = lend(data, *buffer); !lent.ok()) {
    THESEUS_INFO(kLogInit, "peers will not read the buffer at %p in place: %s", data, lent.message().c_str());
    return false;
  }
  buffers_.emplace(data, std::move(buffer));
  return true;
}

void RegisteredBuffers::remove(const void* data) {
  buffers_.extract(data);
  if (loans_ != nullptr) loans_->poll();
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
  const auto& [start, buffer] = *std::prev(next);
  const Loan* const loan = buffer->loan.get();
  if (loan != nullptr && (!loan->ready() || !loan->contains(data, bytes))) return nullptr;
  const size_t offset = reinterpret_cast<uintptr_t>(data) - reinterpret_cast<uintptr_t>(start);
  if (buffer->with_nics != nullptr && offset + bytes > buffer->bytes) return nullptr;
  if (buffer->views.get() != nullptr) return buffer;
  // The proxy reads for the ranks on other hosts, at this process's own addresses.
  std::vector<device::U64> views(static_cast<size_t>(ranks_));
  if (loan != nullptr) {
    for (const auto& [peer, shift] : loan->offsets()) views[static_cast<size_t>(peer)] = shift;
  }
  Result<DeviceMemory> uploaded =
      device_.upload(views.data(), views.size() * sizeof(device::U64), DevicePool::Lifetime::Communicator);
  if (!uploaded.ok()) return nullptr;
  buffer->views = std::move(*uploaded);
  return buffer;
}

}  // namespace theseus
