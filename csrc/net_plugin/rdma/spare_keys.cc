// The registrations of host memory with the NICs of a detour. The kernel counts each against the limit on locked
// memory, so they exist only while a detour lasts, and give way to those that the job needs.
#include <cerrno>
#include <cstring>

#include "base/clock.h"
#include "base/notice.h"
#include "net_plugin/rdma/end.h"

namespace theseus::nccl_net {
namespace {

constexpr uint64_t kSparesRetryNs = 1'000'000'000;

// By their turns. Guarded by spares_mutex().
std::map<uint64_t, std::weak_ptr<RdmaEnd>>& ends_with_spares() {
  static auto& ends = *new std::map<uint64_t, std::weak_ptr<RdmaEnd>>;
  return ends;
}

void warn_of_spares(const Status& why) {
  static std::once_flag warned;
  std::call_once(warned, warn_user, "a detour cannot use every NIC: " + why.message());
}

}  // namespace

std::mutex& RdmaEnd::spares_mutex() {
  static auto& mutex = *new std::mutex;
  return mutex;
}

void RdmaEnd::insist(const std::function<Status()>& attempt) {
  if (attempt().message().find(std::strerror(ENOMEM)) == std::string::npos) return;
  const std::lock_guard of_spares(spares_mutex());
  for (const auto& [turn, weak] : std::exchange(ends_with_spares(), {})) {
    const std::shared_ptr<RdmaEnd> end = weak.lock();
    if (end == nullptr) continue;
    const std::lock_guard lock(end->mutex_);
    if (end->status_.ok()) end->stop_detours();
    end->drop_spares();
  }
  (void)attempt();
}

Region* RdmaEnd::region_without(size_t path) const {
  for (const auto& [id, region] : regions_) {
    if (has_path(region->spare & ~region->spared, path)) return region;
  }
  return nullptr;
}

// Path by path, so that under a limit some path can carry every buffer.
void RdmaEnd::want_spares() {
  wants_spares_ = true;
  if (now_ns() < add_spares_at_ns_) return;
  PathSet lacking = 0;
  for (const auto& [id, region] : regions_) lacking |= region->spare & ~region->spared;
  if (lacking == 0) return;
  add_spares_at_ns_ = UINT64_MAX;
  run_blocking([this, lacking] {
    Status failure;
    for_paths(lacking, [&](size_t path) {
      if (Status added = add_spares(path); !added.ok()) failure = std::move(added);
    });
    return [this, failure] {
      add_spares_at_ns_ = failure.ok() ? 0 : now_ns() + kSparesRetryNs;
      spare_failure_ = failure;
      if (!failure.ok()) warn_of_spares(failure);
    };
  });
}

Status RdmaEnd::add_spares(size_t path) {
  for (;;) {
    const std::lock_guard of_spares(spares_mutex());
    std::unique_lock lock(mutex_);
    Region* const region = status_.ok() && wants_spares_ ? region_without(path) : nullptr;
    if (region == nullptr) return {};
    lock.unlock();
    const auto made = registry_->registration(region->memory, *ports_.by_path[path]);
    if (!made.ok()) return made.status();
    lock.lock();
    if (!status_.ok() || !wants_spares_) return {};
    region->registrations[path] = *made;
    region->spared |= only_path(path);
    on_spared(*region);
    ends_with_spares().try_emplace(turn_, weak_from_this());
  }
}

void RdmaEnd::release_spares() {
  wants_spares_ = false;
  drop_spares();
}

// An own port that was down when NCCL registered the memory keeps what it has got since.
void RdmaEnd::drop_spares() {
  for (const auto& [id, region] : regions_) {
    const PathSet dropped = region->spared & ~ports_.own;
    for_paths(dropped, [&own = *region](size_t path) { own.registrations[path] = nullptr; });
    region->spared &= ~dropped;
    if (dropped != 0 && status_.ok()) on_spared(*region);
  }
}

void RdmaEnd::forget_spares() const {
  const std::lock_guard of_spares(spares_mutex());
  ends_with_spares().erase(turn_);
}

}  // namespace theseus::nccl_net
