// Devices, protection domains, keys and completion queues.
#include "unit/leveller_shim/emulator/core/core.h"

#include <endian.h>

#include <cstring>
#include <utility>

namespace theseus::emulated {

__be64 Device::guid() const { return htobe64(0x0277'00ff'fe00'0000 | host << 8 | rail); }

uint16_t Device::lid() const {
  return static_cast<uint16_t>(link_layer == IBV_LINK_LAYER_INFINIBAND ? 1 + (host << 8 | rail) : 0);
}

bool Device::has_address(const ibv_ah_attr& address) const {
  if (link_layer == IBV_LINK_LAYER_INFINIBAND) return address.dlid == lid();
  return std::memcmp(gid.raw, address.grh.dgid.raw, sizeof gid.raw) == 0;
}

ibv_pd* Core::alloc_pd(ibv_context* context) {
  auto domain = std::make_unique<Domain>();
  domain->context = context;
  ibv_pd* const handle = domain.get();
  domains_[handle] = std::move(domain);
  return handle;
}

int Core::dealloc_pd(ibv_pd* domain) {
  if (!expect(domains_.at(domain)->users == 0, "a protection domain is freed while it is in use")) return EBUSY;
  domains_.erase(domain);
  return 0;
}

// Local keys are even, and remote ones odd.
ibv_mr* Core::reg_mr(ibv_pd* domain, void* address, size_t length, int access, int gpu) {
  expect(length > 0, "an empty range is registered");
  if (!expect((access & IBV_ACCESS_REMOTE_WRITE) == 0 || (access & IBV_ACCESS_LOCAL_WRITE) != 0,
              "a range is registered for remote writes, but not for local ones"))
    return refuse<ibv_mr>(EINVAL);
  ++domains_.at(domain)->users;
  const uint32_t key = last_key_ += 2;
  return &(regions_[key] = {{domain->context, domain, address, length, 0, key, key + 1}, access, gpu});
}

void Core::dereg_mr(ibv_mr* handle) {
  const uint32_t key = handle->lkey;
  deregistered(regions_.at(key));
  --domains_.at(handle->pd)->users;
  regions_.erase(key);
}

const Region* Core::region_of(uint32_t key) const {
  const auto found = regions_.find(key & ~1U);
  return found == regions_.end() ? nullptr : &found->second;
}

bool Core::allows(const Pair& pair, const ibv_sge& memory, int access) const {
  const Region* const region = region_of(memory.lkey);
  const bool is_remote = (access & (IBV_ACCESS_REMOTE_WRITE | IBV_ACCESS_REMOTE_READ)) != 0;
  if (region == nullptr || memory.lkey != (is_remote ? region->rkey : region->lkey)) return false;
  const uint64_t offset = memory.addr - reinterpret_cast<uintptr_t>(region->addr);
  return region->pd == pair.qp.pd && (region->access & access) == access && offset < region->length &&
         memory.length <= region->length - offset;
}

ibv_comp_channel* Core::create_channel(ibv_context* context) {
  return &channels_.emplace_back(Channel{{context, open_counter(device_of(context), /*of_channel=*/true), 0}, {}});
}

ibv_cq* Core::create_cq(int entries) {
  const auto queue = std::make_shared<Queue>();
  queue->cq.cqe = entries;
  queues_[&queue->cq] = queue;
  return &queue->cq;
}

int Core::destroy_cq(ibv_cq* cq) {
  Queue& queue = *queues_.at(cq);
  if (!expect(queue.users == 0, "a completion queue is destroyed before its queue pair")) return EBUSY;
  queue.armed = false;
  if (cq->channel != nullptr) std::erase(static_cast<Channel*>(cq->channel)->events, cq);
  queues_.erase(cq);
  return 0;
}

int Core::poll_cq(ibv_cq* cq, int count, ibv_wc* completions) {
  Queue& queue = *queues_.at(cq);
  int taken = 0;
  for (; taken < count && !queue.entries.empty() && is_visible(queue, queue.entries.front());
       queue.entries.pop_front()) {
    const auto& [completion, pair, frees, visible_at] = queue.entries.front();
    completions[taken++] = completion;
    if (pair == nullptr) continue;
    if (frees > 0) {
      pair->freed = frees;
    } else if (pair->qp.srq == nullptr) {
      --pair->held_receives;
    }
  }
  return taken;
}

void Core::complete(Pair& pair, Queue& queue, ibv_wc completion, uint64_t frees) {
  overflowed_ |= !expect(std::ssize(queue.entries) < queue.cq.cqe, "a completion queue overflows");
  completion.qp_num = pair.qp.qp_num;
  queue.entries.push_back({completion, &pair, frees, 0});
  completed(pair, queue);
}

void Core::notify(Queue& queue) {
  if (!std::exchange(queue.armed, false)) return;
  static_cast<Channel*>(queue.cq.channel)->events.push_back(&queue.cq);
  count_up(queue.cq.channel->fd);
}

void Core::purge(const Pair& pair) {
  for (Queue* queue : {pair.send_queue.get(), pair.receive_queue.get()})
    std::erase_if(queue->entries, [&pair](const Queue::Entry& entry) { return entry.pair == &pair; });
}

}  // namespace theseus::emulated
