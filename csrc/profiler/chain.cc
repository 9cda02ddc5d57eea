#include "profiler/chain.h"

#include <unistd.h>

#include <algorithm>
#include <bit>
#include <mutex>

namespace theseus::profiler {
namespace {

constexpr int kOfProxy = kProxyOperation | kProxyStep | kNetwork;
// Above these bits, a context has those of its communicator's hash, which are the same in all processes. Our own
// profiler sets the highest of them.
constexpr int kLocalBits = 13;

// The bits of a mask for which NCCL raises this kind of event: its own, and those of its descendants. Zero for a kind
// that our own mask never raises.
int bits_that_raise(uint64_t kind) {
  constexpr int kBelowTask = kOfProxy | kKernelChannel | kLaterKinds;
  switch (kind) {
    case kKernelChannel: return kKernelChannel | kLaterKinds;
    case kProxyStep: return kProxyStep | kNetwork;
    case kProxyOperation: return kOfProxy;
    case kCollective: return kCollective | kBelowTask;
    case kTransfer: return kTransfer | kBelowTask;
    case kGroup: return kGroup | kCollective | kTransfer | kBelowTask;
    case kCollectiveCall: return kCollectiveCall | kCollective | kBelowTask | kCopyEngine;
    case kTransferCall: return kTransferCall | kTransfer | kBelowTask;
    case kGroupCall: return ~kProxyControl;
    default: return 0;
  }
}

}  // namespace

// NCCL's mask is never empty, because only an event brings a change of the site's mask to notice.
int Chain::Masks::publish() {
  const int sites = site_listens ? std::atomic_ref(site).load(std::memory_order_relaxed) : 0;
  const int all = sites | std::atomic_ref(own).load(std::memory_order_relaxed) | kGroup;
  if (const std::atomic_ref shared(*nccl); shared != all) shared = all;
  if ((site_ever & sites) != sites) site_ever |= sites;
  return sites;
}

void* Chain::open(uint64_t hash, int* nccl_mask, const Init& own, const Init& site) {
  std::unique_lock lock(mutex_);
  Member member{{}, false, &masks_[nccl_mask]};
  member.masks->nccl = nccl_mask;
  lock.unlock();  // the site's init may wait for other ranks of this process
  (void)own(&member.contexts.own, &member.masks->own);
  member.has_site = site(&member.contexts.site, &member.masks->site) == Code{};
  if (!member.has_site) member.contexts.site = nullptr;
  lock.lock();
  pid_ = getpid();
  void* context = member.contexts.own;
  for (uint64_t number = hash >> kLocalBits << kLocalBits; context == nullptr; ++number) {
    if (!members_.contains(std::bit_cast<void*>(number))) context = std::bit_cast<void*>(number);
  }
  members_[context] = member;
  if (member.has_site) member.masks->site_listens = true;
  member.masks->publish();
  return context;
}

HandlePair Chain::close(void* context) {
  const std::lock_guard lock(mutex_);
  const auto node = members_.extract(context);
  return node.empty() ? HandlePair{} : node.mapped().contexts;
}

bool Chain::site_is_open() {
  const std::shared_lock lock(mutex_);
  return std::ranges::any_of(members_, [](const auto& each) { return each.second.has_site; });
}

// Exclusively, so that no other thread writes an older mask afterwards.
void Chain::publish() {
  const std::unique_lock lock(mutex_);
  for (const auto& [context, member] : members_) member.masks->publish();
}

// Under PXN, a proxy raises events with the context and the parent of another process. A profiler does not follow
// such a parent. The site's gets its context of the same communicator in this process.
Chain::Route Chain::route(void* context, uint64_t kind, void* parent, int pid) {
  const std::shared_lock lock(mutex_);
  const bool relayed = kind == kProxyOperation && pid != pid_;
  Route route{{}, relayed ? HandlePair{nullptr, parent} : split(parent)};
  auto found = members_.find(context);
  if (found == members_.end() && (kind & kOfProxy) != 0) {
    found = std::ranges::find_if(members_, [context](const auto& each) {
      return (std::bit_cast<uint64_t>(each.first) ^ std::bit_cast<uint64_t>(context)) >> kLocalBits == 0;
    });
  }
  if (found != members_.end()) {
    const Member& member = found->second;
    route.contexts = {found->first == context ? member.contexts.own : nullptr, member.contexts.site};
    // NCCL reads the mask once for a call, so what has begun goes on after a profiler has cleared it.
    const int now = member.masks->publish();
    const int wanted = route.parents.site != nullptr ? member.masks->site_ever.load() : now;
    route.to_site = member.has_site && (bits_that_raise(kind) == 0 || (bits_that_raise(kind) & wanted) != 0);
  }
  if (relayed) route.contexts.own = context;
  return route;
}

void* Chain::join(uint64_t kind, HandlePair handles) {
  void* const number = handles.own == nullptr
                           ? nullptr
                           : ((kind & (kOfProxy | kKernelChannel)) != 0 ? proxy_events_ : calls_).add(handles);
  return number != nullptr ? number : handles.site;
}

HandlePair Chain::split(void* handle, bool stops) {
  for (HandlePairs* ring : {&proxy_events_, &calls_}) {
    if (const std::optional<HandlePair> pair = ring->find(handle, stops)) return *pair;
  }
  return {nullptr, handle};
}

}  // namespace theseus::profiler
