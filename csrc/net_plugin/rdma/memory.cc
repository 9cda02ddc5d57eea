#include "net_plugin/rdma/memory.h"

#include <unistd.h>

#include <atomic>

#include "base/notice.h"

namespace theseus::nccl_net {

Result<verbs::Domain> Registry::domain(const verbs::Port& port) {
  const std::lock_guard lock(mutex_);
  if (const auto found = domains_.find(&port); found != domains_.end()) return found->second;
  Result<verbs::Domain> made = verbs::Domain::make(port);
  if (made.ok()) domains_.emplace(&port, *made);
  return made;
}

// A range keeps its memory while NCCL holds a region of it, so an entry that is alive is never stale.
Result<std::shared_ptr<verbs::Registration>> Registry::registration(const Memory& memory, const verbs::Port& port) {
  using verbs::Registration;
  const std::tuple key(&port, memory.data, memory.bytes);
  std::unique_lock lock(mutex_);
  if (std::shared_ptr<Registration> known = known_[key].lock()) return known;
  lock.unlock();
  const Result<verbs::Domain> own = domain(port);
  if (!own.ok()) return own.status();
  const auto access = receives_ ? Registration::Access::RemoteWrite : Registration::Access::Read;
  // A dma-buf begins at a page.
  const size_t lead = reinterpret_cast<uintptr_t>(memory.data) % static_cast<size_t>(getpagesize());
  Result<std::unique_ptr<Registration>> made =
      memory.on_gpu ? Registration::make_on_device(*own, static_cast<char*>(memory.data) - lead, lead + memory.bytes,
                                                   {memory.dmabuf, memory.dmabuf_offset}, access)
                    : Registration::make(*own, memory.data, memory.bytes, access);
  if (!made.ok()) return made.status();
  std::shared_ptr<Registration> shared = std::move(*made);
  lock.lock();
  known_[key] = shared;
  if (known_.size() > prune_at_) {
    std::erase_if(known_, [](const auto& each) { return each.second.expired(); });
    prune_at_ = 2 * known_.size();
  }
  return shared;
}

Result<std::unique_ptr<Region>> Registry::add(const Memory& memory, std::span<const verbs::Port* const> ports) {
  auto region = std::make_unique<Region>();
  region->on_gpu = memory.on_gpu;
  for (size_t path = 0; path < ports.size() && memory.bytes > 0; ++path) {
    const Result<std::shared_ptr<verbs::Registration>> made = registration(memory, *ports[path]);
    if (made.ok()) {
      region->keys[path] = receives_ ? (*made)->remote_key() : (*made)->local_key();
      region->paths |= PathSet{1} << path;
      region->registrations.push_back(*made);
      continue;
    }
    if (path == 0) return made.status();
    static std::atomic<bool> warned{false};
    if (!warned.exchange(true)) warn_user("a NIC cannot stand in for another: " + made.status().message());
  }
  if (memory.bytes == 0) region->paths = (PathSet{1} << ports.size()) - 1;
  return region;
}

}  // namespace theseus::nccl_net
