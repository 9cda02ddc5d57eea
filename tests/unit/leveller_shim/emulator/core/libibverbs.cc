// The functions of libibverbs, with their true names, on whichever wire core_of_process() has.
//
// Extended pairs and queues can be made, but have no ibv_wr_* and ibv_start_poll functions of their own: LEVELLER's
// shim brings those.
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <mutex>

#include "unit/leveller_shim/emulator/core/core.h"

#undef ibv_reg_mr
#undef ibv_query_port
#undef ibv_get_device_list

namespace {

using theseus::emulated::Channel;
using theseus::emulated::core_of_process;
using theseus::emulated::device_of;
using theseus::emulated::refuse;

constexpr uint32_t kMostRequests = 1024;  // of a queue
constexpr uint32_t kMostInlineBytes = 512;

// As in rdma-core 35 to 50: ibv_fork_init() keeps registered pages from children, even where the kernel copies them.
std::atomic<bool> fork_protected{false};

void keep_from_children(void* address, size_t length) {
  const size_t offset = reinterpret_cast<uintptr_t>(address) % static_cast<size_t>(getpagesize());
  madvise(static_cast<char*>(address) - offset, offset + length, MADV_DONTFORK);
}

template <typename Call>
auto locked(const Call& call) {
  const std::lock_guard lock(core_of_process());
  return call(core_of_process());
}

bool is_down(const ibv_context* context) {
  return locked([&](auto& verbs) { return verbs.is_down(device_of(context)); });
}

int post_send(ibv_qp* pair, ibv_send_wr* request, ibv_send_wr** bad) {
  return locked([&](auto& verbs) { return verbs.post_send(pair, request, bad); });
}
int post_recv(ibv_qp* pair, ibv_recv_wr* request, ibv_recv_wr** bad) {
  return locked([&](auto& verbs) { return verbs.post_recv(pair, request, bad); });
}
int poll_cq(ibv_cq* queue, int count, ibv_wc* completions) {
  return locked([&](auto& verbs) { return verbs.poll_cq(queue, count, completions); });
}
int req_notify_cq(ibv_cq* queue, int) {
  locked([&](auto& verbs) { verbs.req_notify_cq(queue); });
  return 0;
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
  const ibv_qp_cap& size = wanted->cap;
  const bool fits =
      std::max(size.max_send_wr, size.max_recv_wr) <= kMostRequests && size.max_inline_data <= kMostInlineBytes;
  if (!core_of_process().expect(fits, "a queue pair is larger than the device allows")) return refuse<ibv_qp>(EINVAL);
  core_of_process().await_firmware(device_of(domain->context));
  return locked([&](auto& verbs) { return verbs.create_qp(domain, *wanted); });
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
  const auto& devices = core_of_process().devices;
  if (count != nullptr) *count = static_cast<int>(devices.size());
  auto** const list = new ibv_device* [devices.size() + 1] {};
  std::ranges::copy(devices, list);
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
  locked([&](auto& verbs) {
    made->async_fd = verbs.open_counter(device_of(made), /*of_channel=*/false);
    device_of(made).contexts.push_back(made);
  });
  return made;
}

int ibv_close_device(ibv_context* context) {
  locked([&](auto& verbs) {
    std::erase(device_of(context).contexts, context);
    verbs.close_counter(context->async_fd);
  });
  delete verbs_get_ctx(context);
  return 0;
}

int ibv_fork_init() {
  fork_protected = true;
  return 0;
}

ibv_fork_status ibv_is_fork_initialized() {
  return std::getenv("VERBS_OLD_KERNEL") == nullptr ? IBV_FORK_UNNEEDED : IBV_FORK_DISABLED;
}

int ibv_query_device(ibv_context* context, ibv_device_attr* attributes) {
  *attributes = {};
  attributes->node_guid = attributes->sys_image_guid = device_of(context).guid();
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
  attributes.state = is_down(context) ? IBV_PORT_DOWN : IBV_PORT_ACTIVE;
  attributes.max_mtu = attributes.active_mtu = IBV_MTU_4096;
  attributes.gid_tbl_len = device_of(context).gid_index + 1;
  attributes.lid = device_of(context).lid();
  attributes.active_width = 2;  // four lanes
  attributes.active_speed = device_of(context).lane_speed;
  attributes.link_layer = device_of(context).link_layer;
  return 0;
}

int ibv_query_gid(ibv_context* context, uint8_t, int index, ibv_gid* gid) {
  *gid = index < device_of(context).gid_index ? ibv_gid{} : device_of(context).gid;
  return 0;
}

int ibv_query_pkey(ibv_context*, uint8_t, int, __be16* key) {
  *key = 0xffff;
  return 0;
}

int _ibv_query_gid_ex(ibv_context* context, uint32_t port, uint32_t index, ibv_gid_entry* entry, uint32_t, size_t) {
  const int usual = device_of(context).link_layer == IBV_LINK_LAYER_INFINIBAND ? IBV_GID_TYPE_IB : IBV_GID_TYPE_ROCE_V2;
  const char* const given = std::getenv("VERBS_GID_TYPE");
  const long type = given == nullptr ? usual : std::strtol(given, nullptr, 10);
  *entry = {device_of(context).gid, index, port, static_cast<uint32_t>(type), 0};
  return 0;
}

ibv_ah* ibv_create_ah(ibv_pd* domain, ibv_ah_attr*) { return new ibv_ah{domain->context, domain, 0}; }

int ibv_destroy_ah(ibv_ah* handle) {
  delete handle;
  return 0;
}

int ibv_get_async_event(ibv_context* context, ibv_async_event* event) {
  if (!core_of_process().count_down(context->async_fd)) return -1;
  event->event_type = is_down(context) ? IBV_EVENT_PORT_ERR : IBV_EVENT_PORT_ACTIVE;
  event->element.port_num = 1;
  return 0;
}

void ibv_ack_async_event(ibv_async_event*) {}

ibv_mr* ibv_reg_mr(ibv_pd* domain, void* address, size_t length, int access) {
  const int gpu = core_of_process().gpu_of(address);
  ibv_mr* const made = locked([&](auto& verbs) { return verbs.reg_mr(domain, address, length, access, gpu); });
  if (made != nullptr && fork_protected) keep_from_children(address, length);
  return made;
}

ibv_mr* ibv_reg_mr_iova2(ibv_pd* domain, void* address, size_t length, uint64_t /*iova*/, unsigned access) {
  return ibv_reg_mr(domain, address, length, static_cast<int>(access));
}

ibv_mr* ibv_reg_dmabuf_mr(ibv_pd* domain, uint64_t offset, size_t length, uint64_t address, int fd, int access) {
  if (const int error = core_of_process().check_dmabuf(fd, offset, length, address); error != 0)
    return refuse<ibv_mr>(error);
  return ibv_reg_mr(domain, reinterpret_cast<void*>(address), length, access);  // NOLINT(performance-no-int-to-ptr)
}

int ibv_dereg_mr(ibv_mr* region) {
  locked([&](auto& verbs) { verbs.dereg_mr(region); });
  return 0;
}

ibv_comp_channel* ibv_create_comp_channel(ibv_context* context) {
  return locked([&](auto& verbs) { return verbs.create_channel(context); });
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
  while (core_of_process().count_down(channel->fd)) {
    if (locked(take)) return 0;
  }
  return -1;
}

void ibv_ack_cq_events(ibv_cq*, unsigned) {}

const char* ibv_wc_status_str(ibv_wc_status status) {
  if (status == IBV_WC_WR_FLUSH_ERR) return "flushed";
  if (status == IBV_WC_LOC_PROT_ERR) return "local protection error";
  if (status == IBV_WC_REM_ACCESS_ERR) return "remote access error";
  return status == IBV_WC_RETRY_EXC_ERR ? "transport retry counter exceeded" : "another error";
}

ibv_pd* ibv_alloc_pd(ibv_context* context) {
  return locked([&](auto& verbs) { return verbs.alloc_pd(context); });
}

int ibv_dealloc_pd(ibv_pd* domain) {
  return locked([&](auto& verbs) { return verbs.dealloc_pd(domain); });
}

ibv_cq* ibv_create_cq(ibv_context* context, int entries, void* user, ibv_comp_channel* channel, int) {
  return create_cq(context, entries, user, channel);
}

int ibv_destroy_cq(ibv_cq* queue) {
  return locked([&](auto& verbs) { return verbs.destroy_cq(queue); });
}

ibv_qp* ibv_create_qp(ibv_pd* domain, ibv_qp_init_attr* wanted) { return create_qp(domain, wanted); }

int ibv_destroy_qp(ibv_qp* pair) {
  locked([&](auto& verbs) { verbs.destroy_qp(pair); });
  return 0;
}

int ibv_modify_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask) {
  return locked([&](auto& verbs) { return verbs.modify_qp(pair, attributes, mask); });
}

int ibv_query_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask, ibv_qp_init_attr*) {
  return locked([&](auto& verbs) { return verbs.query_qp(pair, attributes, mask); });
}

int ibv_query_ece(ibv_qp* pair, ibv_ece* options) {
  return locked([&](auto& verbs) { return verbs.query_ece(pair, options); });
}

int ibv_set_ece(ibv_qp* pair, ibv_ece* options) {
  return locked([&](auto& verbs) { return verbs.set_ece(pair, options); });
}

}  // extern "C"
