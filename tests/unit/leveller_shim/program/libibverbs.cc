// A libibverbs.so.1 for tests, whose queue pairs are the emulator's. What a program links to or looks up has the true
// names and versions.
//
// ../emulator/README.md has its settings. Extended pairs and queues can be made, but have no ibv_wr_* and
// ibv_start_poll functions of their own: LEVELLER's shim brings those.
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <mutex>
#include <set>
#include <string>
#include <thread>

#include "links.h"
#include "unit/leveller_shim/emulator/hardware.h"

#undef ibv_reg_mr
#undef ibv_query_port
#undef ibv_get_device_list

namespace {

using theseus::emulated::Channel;
using theseus::emulated::Nic;
using theseus::emulated::nic_of;
using theseus::emulated::number_from;

constexpr int kStallMilliseconds = 10;
constexpr uint32_t kMostRequests = 1024;  // of a queue
constexpr uint32_t kMostInlineBytes = 512;

// As in rdma-core 35 to 50: ibv_fork_init() keeps registered pages from children, even where the kernel copies them.
std::atomic<bool> fork_protected{false};

void keep_from_children(void* address, size_t length) {
  const size_t offset = reinterpret_cast<uintptr_t>(address) % static_cast<size_t>(getpagesize());
  madvise(static_cast<char*>(address) - offset, offset + length, MADV_DONTFORK);
}

int new_event_fd() { return eventfd(0, EFD_CLOEXEC | EFD_SEMAPHORE); }

struct Device : theseus::emulated::Hardware {
  std::string stalled_nic;
  std::thread::id stalling_thread;
  std::set<ibv_qp*> recent_pairs;  // made since the last stall began
  int recent_pairs_destroyed = 0;
};

Device& device() {
  static Device& made = *new Device;
  return made;
}

template <typename Call>
auto locked(const Call& call) {
  while (device().due) std::this_thread::yield();
  const std::lock_guard lock(device().mutex);
  return call(device().verbs);
}

int post_send(ibv_qp* pair, ibv_send_wr* request, ibv_send_wr** bad) {
  return locked([&](auto&) { return device().post_send(pair, request, bad); });
}
int post_recv(ibv_qp* pair, ibv_recv_wr* request, ibv_recv_wr** bad) {
  return locked([&](auto& verbs) { return verbs.post_recv(pair, request, bad); });
}
int poll_cq(ibv_cq* queue, int count, ibv_wc* completions) {
  return locked([&](auto& verbs) { return verbs.poll_cq(queue, count, completions); });
}
int req_notify_cq(ibv_cq* queue, int) {
  locked([&](auto& verbs) { device().armed[queue] = verbs.completed(queue); });
  return 0;
}

template <typename Result>
Result* refuse(int error) {
  errno = error;
  return nullptr;
}

// The extended calls cannot use the public names, which a preloaded library would take.
ibv_cq* create_cq(ibv_context* context, int entries, void* user, ibv_comp_channel* channel) {
  return locked([&](auto& verbs) {
    ibv_cq* const made = verbs.create_cq(entries);
    made->context = context;
    made->cq_context = user;
    made->channel = channel;
    return made;
  });
}

ibv_qp* create_qp(ibv_pd* domain, const ibv_qp_init_attr* wanted) {
  if (std::max(wanted->cap.max_send_wr, wanted->cap.max_recv_wr) > kMostRequests) return refuse<ibv_qp>(EINVAL);
  if (wanted->cap.max_inline_data > kMostInlineBytes) return refuse<ibv_qp>(EINVAL);
  const auto stalls = [&](auto&) {
    return device().stalled_nic == nic_of(domain->context).name &&
           device().stalling_thread != std::this_thread::get_id();
  };
  while (locked(stalls)) poll(nullptr, 0, kStallMilliseconds);
  return locked([&](auto&) {
    ibv_qp* const made = device().create_qp(domain, *wanted);
    device().recent_pairs.insert(made);
    return made;
  });
}

ibv_qp* create_qp_ex(ibv_context*, ibv_qp_init_attr_ex* wanted) {
  return create_qp(wanted->pd, reinterpret_cast<ibv_qp_init_attr*>(wanted));
}
ibv_cq_ex* create_cq_ex(ibv_context* context, ibv_cq_init_attr_ex* wanted) {
  return reinterpret_cast<ibv_cq_ex*>(
      create_cq(context, static_cast<int>(wanted->cqe), wanted->cq_context, wanted->channel));
}

}  // namespace

extern "C" {

ibv_device** ibv_get_device_list(int* count) {
  std::deque<Nic>& nics = device().nics;
  if (count != nullptr) *count = static_cast<int>(nics.size());
  auto** const list = new ibv_device* [nics.size() + 1] {};
  std::ranges::transform(nics, list, [](Nic& nic) { return &nic; });
  return list;
}

const char* ibv_get_device_name(ibv_device* named) { return named->name; }

const char* ibv_event_type_str(ibv_event_type) { return "an event"; }

void ibv_free_device_list(ibv_device** list) { delete[] list; }

ibv_context* ibv_open_device(ibv_device* opened) {
  auto* const extended = new verbs_context{};
  extended->sz = sizeof *extended;
  extended->create_qp_ex = create_qp_ex;
  extended->create_cq_ex = create_cq_ex;
  ibv_context* const made = &extended->context;
  made->abi_compat = __VERBS_ABI_IS_EXTENDED;
  made->device = opened;
  made->ops.post_send = post_send;
  made->ops.post_recv = post_recv;
  made->ops.poll_cq = poll_cq;
  made->ops.req_notify_cq = req_notify_cq;
  made->async_fd = new_event_fd();
  locked([&](auto&) { nic_of(made).contexts.push_back(made); });
  return made;
}

int ibv_close_device(ibv_context* context) {
  locked([&](auto&) { std::erase(nic_of(context).contexts, context); });
  close(context->async_fd);
  delete verbs_get_ctx(context);
  return 0;
}

int ibv_fork_init() {
  fork_protected = true;
  return 0;
}

ibv_fork_status ibv_is_fork_initialized() { return IBV_FORK_UNNEEDED; }

int ibv_query_device(ibv_context* context, ibv_device_attr* attributes) {
  *attributes = {};
  attributes->node_guid = attributes->sys_image_guid = nic_of(context).guid();
  attributes->max_mr_size = UINT64_MAX;
  attributes->max_qp = 1 << 17;
  attributes->max_qp_wr = kMostRequests;
  attributes->max_sge = 30;
  attributes->max_cq = attributes->max_mr = attributes->max_pd = 1 << 23;
  attributes->max_cqe = (1 << 22) - 1;
  attributes->max_qp_rd_atom = attributes->max_qp_init_rd_atom = 16;
  attributes->phys_port_cnt = 1;
  return 0;
}

int ibv_query_port(ibv_context* context, uint8_t, _compat_ibv_port_attr* compatible) {
  auto& attributes = *reinterpret_cast<ibv_port_attr*>(compatible);
  attributes.state =
      locked([&](auto&) { return nic_of(context).link; }) == LinkState::Down ? IBV_PORT_DOWN : IBV_PORT_ACTIVE;
  attributes.max_mtu = attributes.active_mtu = IBV_MTU_4096;
  attributes.gid_tbl_len = nic_of(context).gid_index + 1;
  attributes.lid = nic_of(context).lid();
  attributes.active_width = 2;  // four lanes
  attributes.active_speed = nic_of(context).speed;
  attributes.link_layer = nic_of(context).link_layer;
  return 0;
}

int ibv_query_gid(ibv_context* context, uint8_t, int index, ibv_gid* gid) {
  *gid = index < nic_of(context).gid_index ? ibv_gid{} : nic_of(context).gid;
  return 0;
}

int ibv_query_pkey(ibv_context*, uint8_t, int, __be16* key) {
  *key = 0xffff;
  return 0;
}

int _ibv_query_gid_ex(ibv_context* context, uint32_t port, uint32_t index, ibv_gid_entry* entry, uint32_t, size_t) {
  const int usual = nic_of(context).link_layer == IBV_LINK_LAYER_INFINIBAND ? IBV_GID_TYPE_IB : IBV_GID_TYPE_ROCE_V2;
  const int type = std::getenv("VERBS_GID_TYPE") == nullptr ? usual : number_from("VERBS_GID_TYPE");
  *entry = {nic_of(context).gid, index, port, static_cast<uint32_t>(type), 0};
  return 0;
}

ibv_ah* ibv_create_ah(ibv_pd* domain, ibv_ah_attr*) { return new ibv_ah{domain->context, domain, 0}; }

int ibv_destroy_ah(ibv_ah* handle) {
  delete handle;
  return 0;
}

int ibv_get_async_event(ibv_context* context, ibv_async_event* event) {
  eventfd_t one = 0;
  if (eventfd_read(context->async_fd, &one) != 0) return -1;
  const bool down = locked([&](auto&) { return nic_of(context).link; }) == LinkState::Down;
  event->event_type = down ? IBV_EVENT_PORT_ERR : IBV_EVENT_PORT_ACTIVE;
  event->element.port_num = 1;
  return 0;
}

void ibv_ack_async_event(ibv_async_event*) {}

ibv_mr* ibv_reg_mr(ibv_pd* domain, void* address, size_t length, int access) {
  if ((access & IBV_ACCESS_REMOTE_WRITE) != 0 && (access & IBV_ACCESS_LOCAL_WRITE) == 0) return refuse<ibv_mr>(EINVAL);
  if (fork_protected) keep_from_children(address, length);
  const int gpu = device().gpu_of(address);
  return locked([&](auto&) {
    const uint32_t key = ++device().last_key;
    return (device().regions[key] = {new ibv_mr{domain->context, domain, address, length, 0, key, key}, access, gpu})
        .handle;
  });
}

ibv_mr* ibv_reg_mr_iova2(ibv_pd* domain, void* address, size_t length, uint64_t /*iova*/, unsigned access) {
  return ibv_reg_mr(domain, address, length, static_cast<int>(access));
}

// An emulated GPU's memory is a file that the process has mapped at `address`.
ibv_mr* ibv_reg_dmabuf_mr(ibv_pd* domain, uint64_t offset, size_t length, uint64_t address, int fd, int access) {
  struct stat file{};
  if (fstat(fd, &file) != 0) return nullptr;
  if (offset + length > static_cast<uint64_t>(file.st_size) || (address - offset) % 4096 != 0)
    return refuse<ibv_mr>(EINVAL);
  return ibv_reg_mr(domain, reinterpret_cast<void*>(address), length, access);  // NOLINT(performance-no-int-to-ptr)
}

int ibv_dereg_mr(ibv_mr* region) {
  locked([&](auto&) { device().deregister(*region); });
  delete region;
  return 0;
}

ibv_comp_channel* ibv_create_comp_channel(ibv_context* context) {
  static auto& all = *new std::deque<Channel>;
  return locked([&](auto&) { return &all.emplace_back(Channel{{context, new_event_fd(), 0}, {}}); });
}

// The descriptor also counts events of queues that have been destroyed.
int ibv_get_cq_event(ibv_comp_channel* channel, ibv_cq** queue, void** user) {
  std::deque<ibv_cq*>& events = static_cast<Channel*>(channel)->events;
  const auto take = [&](auto&) {
    if (events.empty()) return false;
    *queue = events.front();
    *user = (*queue)->cq_context;
    events.pop_front();
    return true;
  };
  for (eventfd_t one = 0; eventfd_read(channel->fd, &one) == 0;) {
    if (locked(take)) return 0;
  }
  return -1;
}

void ibv_ack_cq_events(ibv_cq*, unsigned) {}

const char* ibv_wc_status_str(ibv_wc_status status) {
  if (status == IBV_WC_LOC_PROT_ERR) return "local protection error";
  if (status == IBV_WC_REM_ACCESS_ERR) return "remote access error";
  return status == IBV_WC_RETRY_EXC_ERR ? "transport retry counter exceeded" : "another error";
}

ibv_pd* ibv_alloc_pd(ibv_context* context) { return new ibv_pd{context, 0}; }

int ibv_dealloc_pd(ibv_pd* domain) {
  delete domain;
  return 0;
}

ibv_cq* ibv_create_cq(ibv_context* context, int entries, void* user, ibv_comp_channel* channel, int) {
  return create_cq(context, entries, user, channel);
}

int ibv_destroy_cq(ibv_cq* queue) {
  return locked([&](auto& verbs) {
    device().armed.erase(queue);
    if (queue->channel != nullptr) std::erase(static_cast<Channel*>(queue->channel)->events, queue);
    return verbs.destroy_cq(queue);
  });
}

ibv_qp* ibv_create_qp(ibv_pd* domain, ibv_qp_init_attr* wanted) { return create_qp(domain, wanted); }

int ibv_destroy_qp(ibv_qp* pair) {
  return locked([&](auto&) {
    device().recent_pairs_destroyed += static_cast<int>(device().recent_pairs.erase(pair));
    device().destroy_qp(pair);
    return 0;
  });
}

int ibv_modify_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask) {
  return locked([&](auto&) { return device().modify_qp(pair, attributes, mask); });
}

int ibv_query_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask, ibv_qp_init_attr*) {
  return locked([&](auto& verbs) { return verbs.query_qp(pair, attributes, mask); });
}

int ibv_query_ece(ibv_qp* pair, ibv_ece* options) {
  *options = locked([&](auto&) { return device().pairs.at(pair).ece; });
  return 0;
}

// The pair keeps the options that both ends support.
int ibv_set_ece(ibv_qp* pair, ibv_ece* options) {
  return locked([&](auto& verbs) {
    const ibv_ece supported = nic_of(pair->context).ece();
    if (options->vendor_id != supported.vendor_id || verbs.set_ece(pair, options) != 0) return EINVAL;
    device().pairs.at(pair).ece.options = options->options &= supported.options;
    return 0;
  });
}

void emulated_verbs_set_link(const char* name, LinkState state) {
  locked([&](auto&) {
    for (Nic& nic : device().nics) {
      if (std::strcmp(nic.name, name) == 0) nic.set_link(state);
    }
  });
}

void emulated_verbs_traffic(const char* name, EmulatedTraffic* traffic) {
  locked([&](auto&) {
    for (const Nic& nic : device().nics) {
      if (std::strcmp(nic.name, name) == 0) *traffic = nic.traffic;
    }
  });
}

void emulated_verbs_side_traffic(const char* name, EmulatedSideTraffic* traffic) {
  locked([&](auto&) {
    for (const Nic& nic : device().nics) {
      if (std::strcmp(nic.name, name) == 0) *traffic = nic.side_traffic;
    }
  });
}

int emulated_verbs_access(const char* name, const void* address, void** domain) {
  return locked([&](auto&) {
    for (const auto& [key, entry] : device().regions) {
      const auto [region, access, gpu] = entry;
      const uintptr_t offset = reinterpret_cast<uintptr_t>(address) - reinterpret_cast<uintptr_t>(region->addr);
      if (offset >= region->length || std::strcmp(region->context->device->name, name) != 0) continue;
      *domain = region->pd;
      return access;
    }
    return -1;
  });
}

void* emulated_verbs_open_unlisted(int transport, int link_layer) {
  static auto& all = *new std::deque<Nic>;
  Nic& nic = all.emplace_back();
  std::string("unlisted").copy(nic.name, sizeof nic.name - 1);
  nic.transport_type = static_cast<ibv_transport_type>(transport);
  nic.link_layer = static_cast<uint8_t>(link_layer);
  nic.gid = device().nics.front().gid;
  return ibv_open_device(&nic);
}

void emulated_verbs_move_gid(void* context, int index) { nic_of(static_cast<ibv_context*>(context)).gid_index = index; }

void emulated_verbs_stall(const char* name) {
  locked([&](auto&) {
    device().stalled_nic = name;
    device().stalling_thread = std::this_thread::get_id();
    device().recent_pairs.clear();
    device().recent_pairs_destroyed = 0;
  });
}

int emulated_verbs_end_stall() {
  return locked([](auto&) {
    device().stalled_nic.clear();
    return device().recent_pairs_destroyed;
  });
}

void emulated_verbs_deliver() {
  locked([](auto&) { device().deliver_all(); });
}

int emulated_verbs_classes(const char* name) {
  return locked([&](auto& verbs) {
    int selectors = 0;
    for (const auto& [pair, state] : device().pairs) {
      if (std::strcmp(pair->context->device->name, name) == 0) selectors |= 1 << (verbs.sent_class(pair) >> 5);
    }
    return selectors;
  });
}

}  // extern "C"
