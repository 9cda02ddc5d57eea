#include "net_plugin/rdma/memory.h"

#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <span>

#include "base/env.h"
#include "base/log.h"

namespace theseus::nccl_net {

// A plugin is not told where the GPU is. But NICs below the same PCIe switches are equally far from it.
EndPorts EndPorts::of(std::vector<const verbs::Port*> by_path, size_t own_count) {
  using verbs::PciDistance;
  EndPorts ports{std::move(by_path), first_paths(own_count), first_paths(own_count)};
  const Result<PciDistance> level = verbs::parse_pci_distance(settings::gdr_level());
  const PciDistance limit = std::min(level.ok() ? *level : PciDistance::Pxb, PciDistance::Pxb);
  const std::string own = std::filesystem::path(ports.by_path[0]->pci_folder()).filename();
  for (size_t path = ports.by_path.size(); path-- > own_count;) {
    const verbs::Port* const port = ports.by_path[path];
    const PciDistance distance = own.empty() ? PciDistance::Sys : port->distance_to(own);
    // Across rails, or towards a host with more NICs, a port has several paths.
    const bool is_own = std::ranges::count(std::span(ports.by_path).first(own_count), port) > 0;
    if (is_own || distance <= limit) ports.near |= only_path(path);
  }
  return ports;
}

bool may_use_ll128_over_c2c() {
#ifdef __aarch64__
  const char* const given = std::getenv("NCCL_LL128_C2C");
  return given == nullptr || std::string_view(given) != "0";
#else
  return false;
#endif
}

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
  const size_t lead = memory.on_gpu ? reinterpret_cast<uintptr_t>(memory.data) % static_cast<size_t>(getpagesize()) : 0;
  Result<std::unique_ptr<Registration>> made =
      needs_near_nic(memory)
          ? Registration::make_on_device(*own, static_cast<char*>(memory.data) - lead, lead + memory.bytes,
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

// NCCL closes a dma-buf after this call, so a GPU's memory has no spare paths.
Result<std::unique_ptr<Region>> Registry::add(const Memory& memory, const EndPorts& ports, bool is_brief) {
  auto region = std::make_unique<Region>();
  region->memory = memory;
  const PathSet all = first_paths(ports.by_path.size());
  const PathSet allowed = needs_near_nic(memory) ? ports.near : all;
  const bool has_spares = !needs_near_nic(memory) && !is_brief;
  Status failure;
  for (size_t path = 0; path < ports.by_path.size() && memory.bytes > 0; ++path) {
    if (!has_path(has_spares ? ports.own : allowed, path)) continue;
    const Result<std::shared_ptr<verbs::Registration>> made = registration(memory, *ports.by_path[path]);
    if (made.ok()) {
      region->keys[path] = receives_ ? (*made)->remote_key() : (*made)->local_key();
      region->direct |= only_path(path);
      region->registrations[path] = *made;
      continue;
    }
    failure = made.status();
    if (has_path(ports.own, path) && ports.by_path[path]->up()) return failure;
    THESEUS_INFO(kLogNet, "%s", failure.message().c_str());
  }
  if (memory.bytes == 0) region->direct = all;
  if (region->direct == 0 && !has_spares) return failure;
  region->spare = has_spares ? all & ~region->direct : 0;
  region->staged = all & ~allowed;
  return region;
}

}  // namespace theseus::nccl_net
