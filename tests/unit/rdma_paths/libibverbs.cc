// libibverbs for the simulated fabric. A call that hardware would refuse as the caller's mistake fails the test.
#include <algorithm>
#include <cerrno>
#include <map>

#include "drivers/verbs/library.h"
#include "unit/rdma_paths/fabric.h"

namespace theseus::simulated {
namespace ibv {
namespace {

Fabric& fabric() { return Fabric::get(); }
Nic& nic_of(abi::Context* context) { return static_cast<Nic&>(*context); }
Domain& domain_of(abi::Domain* domain) { return *reinterpret_cast<Domain*>(domain); }

Pair& pair_of(abi::Pair* handle) {
  auto& pair = static_cast<Pair&>(*handle);
  require(pair.state != Pair::kDestroyed, "a destroyed queue pair is used");
  return pair;
}

verbs::Gid gid_of(const Nic& nic) {
  return {
      0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 10, 9, static_cast<uint8_t>(nic.rail), static_cast<uint8_t>(nic.host)};
}

int poll_cq(abi::Queue* queue, int most, abi::Completion* room) {
  auto& entries = static_cast<Queue*>(queue)->entries;
  if (nic_of(queue->context).hides_completions) return 0;
  int count = 0;
  for (; count < most && !entries.empty() && entries.front().visible_at <= fabric().kernel.now(); entries.pop_front()) {
    const Queue::Entry& entry = entries.front();
    room[count++] = entry.completion;
    if (entry.frees == 0) --entry.pair->held_receives;
    entry.pair->freed = std::max(entry.pair->freed, entry.frees);
  }
  return count;
}

int req_notify_cq(abi::Queue* queue, int) {
  static_cast<Queue*>(queue)->armed = true;
  return 0;
}

int post_send(abi::Pair* handle, abi::SendRequest* request, abi::SendRequest**) {
  Pair& pair = pair_of(handle);
  if (!require(pair.state >= abi::kReadyToSend, "a queue pair sends before it is connected")) return EINVAL;
  if (pair.nic().refuses > 0) return EIO;
  for (; request != nullptr; request = request->next) {
    if (!require(pair.posted() - pair.freed < pair.capacity.sends, "a send queue overflows")) return ENOMEM;
    const abi::Segment local = request->segment_count == 0 ? abi::Segment{} : *request->segments;
    require(request->segment_count == 0 || local.length > 0, "an empty segment means 2 GiB");
    require((request->flags & abi::kInline) == 0 || local.length <= pair.capacity.inline_bytes, "too much is inline");
    pair.requests.push_back({request->id, local, request->remote_address, request->remote_key, request->immediate,
                             request->opcode, (request->flags & abi::kSignalled) != 0});
  }
  pair.state == Pair::kFailed ? fabric().fail(pair, Fabric::kFlushed) : fabric().send_next(pair);
  return 0;
}

int post_recv(abi::Pair* handle, abi::ReceiveRequest* request, abi::ReceiveRequest**) {
  Pair& pair = pair_of(handle);
  for (; request != nullptr; request = request->next) {
    if (!require(pair.state >= abi::kInit && pair.held_receives < pair.capacity.receives, "a receive has no room"))
      return ENOMEM;
    ++pair.receives;
    ++pair.held_receives;
    pair.receive_id = request->id;
  }
  if (pair.state == Pair::kFailed) fabric().fail(pair, Fabric::kFlushed);
  return 0;
}

int fork_init() { return 0; }
void free_device_list(abi::Device**) {}
int close_device(abi::Context*) { return 0; }
void ack_async_event(abi::Event*) {}
void ack_cq_events(abi::Queue*, unsigned) {}
abi::Channel* create_comp_channel(abi::Context* context) { return &nic_of(context).channel; }
const char* wc_status_str(int status) { return status == Fabric::kRetriesExceeded ? "too many retries" : "flushed"; }

abi::Device** get_device_list(int* count) {
  static abi::Device* list[2 * kMostNics];
  *count = static_cast<int>(std::ranges::transform(fabric().nics, list, &Nic::device).out - list);
  return list;
}

abi::Context* open_device(abi::Device* device) {
  Nic& nic = *std::ranges::find(fabric().nics, device, &Nic::device);
  nic.poll = poll_cq;
  nic.notify = req_notify_cq;
  nic.post_send = post_send;
  nic.post_receive = post_recv;
  return &nic;
}

int query_device(abi::Context*, abi::DeviceAttributes* attributes) {
  attributes->ports = 1;
  return 0;
}

int query_port(abi::Context* context, uint8_t, abi::PortAttributes* attributes) {
  attributes->state = nic_of(context).down > 0 ? 1 : abi::kPortActive;
  attributes->active_mtu = 5;
  attributes->gids = 1;
  attributes->link_layer = abi::kEthernet;
  return 0;
}

int query_gid(abi::Context* context, uint8_t, int, verbs::Gid* gid) {
  *gid = gid_of(nic_of(context));
  return 0;
}

int get_async_event(abi::Context* context, abi::Event*) {
  return std::exchange(fabric().kernel.at(context->event_fd).unread, {}).empty() ? -1 : 0;
}

abi::Domain* alloc_pd(abi::Context* context) {
  ++fabric().objects;
  return reinterpret_cast<abi::Domain*>(&fabric().domains.emplace_back(Domain{&nic_of(context)}));
}

int dealloc_pd(abi::Domain* domain) {
  --fabric().objects;
  return require(domain_of(domain).users == 0, "a protection domain is freed while it is in use") ? 0 : EBUSY;
}

abi::Memory* reg_mr(abi::Domain* domain, void* data, size_t bytes, int access) {
  require(bytes > 0, "an empty range is registered");
  ++fabric().objects;
  ++domain_of(domain).users;
  const auto key = static_cast<uint32_t>(2 * (fabric().keys.size() + 1));
  return &fabric().keys.emplace_back(Key{{domain_of(domain).nic, domain, data, bytes, 0, key, key + 1}, access});
}

abi::Memory* reg_dmabuf_mr(abi::Domain* domain, uint64_t, size_t bytes, uint64_t address, int, int access) {
  return reg_mr(domain, reinterpret_cast<void*>(address), bytes, access);  // NOLINT(performance-no-int-to-ptr)
}

int dereg_mr(abi::Memory* memory) {
  --fabric().objects;
  --domain_of(memory->domain).users;
  static_cast<Key*>(memory)->alive = false;
  fabric().dma->deregistered(reinterpret_cast<uintptr_t>(memory->address), memory->length);
  return 0;
}

abi::Queue* create_cq(abi::Context* context, int entries, void* key, abi::Channel*, int) {
  ++fabric().objects;
  return &fabric().queues.emplace_back(Queue{{context}, {}, static_cast<size_t>(entries), key});
}

int destroy_cq(abi::Queue* handle) {
  auto* const queue = static_cast<Queue*>(handle);
  --fabric().objects;
  queue->armed = false;
  std::erase(nic_of(queue->context).notified, queue);
  return require(queue->users == 0, "a completion queue is destroyed before its queue pair") ? 0 : EBUSY;
}

int get_cq_event(abi::Channel* channel, abi::Queue** queue, void** key) {
  std::deque<Queue*>& notified = nic_of(channel->context).notified;
  if (notified.empty()) {
    fabric().kernel.at(channel->fd).unread.clear();
    return -1;
  }
  *queue = notified.front();
  *key = notified.front()->key;
  notified.pop_front();
  return 0;
}

abi::Pair* create_qp(abi::Domain* domain, abi::PairDescription* description) {
  errno = EIO;
  if (domain_of(domain).nic->refuses > 0) return nullptr;
  Pair& pair = fabric().pairs.emplace_back();
  pair.number = static_cast<uint32_t>(fabric().pairs.size() - 1);
  pair.domain = &domain_of(domain);
  pair.context = pair.domain->nic;
  pair.queue = static_cast<Queue*>(description->send_queue);
  pair.capacity = description->capacity;
  require(pair.queue->context == pair.context, "a queue pair has the completion queue of another NIC");
  ++fabric().objects;
  ++pair.domain->users;
  ++pair.queue->users;
  return &pair;
}

int modify_qp(abi::Pair* handle, abi::PairAttributes* attributes, int mask) {
  Pair& pair = pair_of(handle);
  if (pair.state == Pair::kFailed || !require(attributes->state == pair.state + 1, "a queue pair skips a state"))
    return EINVAL;
  if ((mask & abi::kAccess) != 0) pair.access = attributes->access;
  if (attributes->state == abi::kReadyToReceive) {
    pair.peer = &fabric().pairs.at(attributes->peer_number);
    require(attributes->path.route.gid == gid_of(pair.peer->nic()), "a queue pair is connected to the wrong NIC");
    if (pair.nic().down + pair.peer->nic().down > 0) return ETIMEDOUT;  // its address is not resolved
    pair.receive_psn = attributes->receive_psn;
  } else if (attributes->state == abi::kReadyToSend) {
    pair.send_psn = attributes->send_psn;
    pair.timeout_ns = uint64_t{4096} << attributes->timeout;
    pair.retries = attributes->retries;
  }
  pair.state = attributes->state;
  return 0;
}

int destroy_qp(abi::Pair* handle) {
  Pair& pair = pair_of(handle);
  pair.state = Pair::kDestroyed;
  --fabric().objects;
  --pair.domain->users;
  --pair.queue->users;
  ++pair.nic().drains;  // the firmware's answer follows the writes
  if (fabric().purges_completions)
    std::erase_if(pair.queue->entries, [&pair](const Queue::Entry& entry) { return entry.pair == &pair; });
  return 0;
}

// The NIC's options until the pair is connected, and then those in use.
int query_ece(abi::Pair* handle, abi::Ece* ece) {
  const Pair& pair = pair_of(handle);
  *ece = {1, pair.state < abi::kReadyToReceive ? pair.nic().ece_options : pair.ece_options, 0};
  return pair.nic().ece_options == 0 ? EOPNOTSUPP : 0;
}

int set_ece(abi::Pair* handle, abi::Ece* ece) {
  Pair& pair = pair_of(handle);
  require(pair.peer == nullptr, "ECE options are set on a connected queue pair");
  pair.ece_options = ece->options & pair.nic().ece_options;
  return pair.nic().ece_options == 0 ? EOPNOTSUPP : 0;
}

}  // namespace
}  // namespace ibv

void* verbs_function(const std::string& name) {
#define THESEUS_OFFER(function, ...) \
  {"ibv_" #function, reinterpret_cast<void*>(decltype(verbs::Library::function){ibv::function})},
  const std::map<std::string, void*> functions = {THESEUS_VERBS_FUNCTIONS(THESEUS_OFFER) THESEUS_OFFER(
      dealloc_pd) THESEUS_OFFER(reg_dmabuf_mr) THESEUS_OFFER(query_ece) THESEUS_OFFER(set_ece)};
#undef THESEUS_OFFER
  return functions.contains(name) ? functions.at(name) : nullptr;
}

}  // namespace theseus::simulated
