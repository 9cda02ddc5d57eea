// A libibverbs.so.1 for tests, whose queue pairs are the emulator's. What a program links to or looks up has the true
// names and versions.
//
// By default it has one device. Processes with the same VERBS_WIRE reach each other; VERBS_PROCESS, 0 or 1, tells them
// apart. With VERBS_HOSTS and VERBS_NICS it has a device rxe<host>_<nic> for each, and checks memory keys.
// VERBS_GID_TYPE is an ibv_gid_type (RoCE v2 if unset). Extended pairs and queues can be made, but have no ibv_wr_* and
// ibv_start_poll functions of their own: LEVELLER's shim brings those.
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <set>
#include <string>
#include <thread>

#include "links.h"
#include "unit/leveller_shim/emulator/emu.h"

#undef ibv_reg_mr
#undef ibv_query_port
#undef ibv_get_device_list

namespace {

constexpr int kTickMilliseconds = 1;
constexpr uint32_t kMostRequests = 1024;  // of a queue

int number_from(const char* variable) {
  const char* const text = std::getenv(variable);
  return text == nullptr ? 0 : static_cast<int>(std::strtol(text, nullptr, 10));
}

// As in rdma-core 35 to 50: ibv_fork_init() keeps registered pages from children, even where the kernel copies them.
std::atomic<bool> fork_protected{false};

void keep_from_children(void* address, size_t length) {
  const size_t offset = reinterpret_cast<uintptr_t>(address) % static_cast<size_t>(getpagesize());
  madvise(static_cast<char*>(address) - offset, offset + length, MADV_DONTFORK);
}

int new_event_fd() { return eventfd(0, EFD_CLOEXEC | EFD_SEMAPHORE); }

struct Nic : ibv_device {
  ibv_gid gid{};
  int gid_index = 0;  // the entries before it are empty
  uint8_t link_layer = IBV_LINK_LAYER_ETHERNET;
  LinkState link = LinkState::Up;
  int allowance = 0;  // of packets, while it is slow
  EmulatedTraffic traffic;
  std::vector<ibv_context*> contexts;
};

Nic& nic_of(const ibv_context* context) { return *static_cast<Nic*>(context->device); }

// A completion channel.
struct Channel : ibv_comp_channel {
  std::deque<ibv_cq*> events;
};

// The devices and their cables. A thread is the hardware.
class Device {
 public:
  Device() : verbs(process() << 16 | 17), socket_(::socket(AF_UNIX, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0)) {
    add_nics();
    const bool wired = std::getenv("VERBS_WIRE") != nullptr;
    if (wired) {
      const auto [own, size] = address_of(process());
      if (bind(socket_, reinterpret_cast<const sockaddr*>(&own), size) != 0) std::abort();
    }
    verbs.send_away([this, wired](uint32_t to, std::vector<char> packet) {
      if (!wired) return;  // to a pair that is gone
      const auto* const head = reinterpret_cast<const char*>(&to);
      packet.insert(packet.begin(), head, head + sizeof to);
      unsent_.emplace_back(to >> 16, std::move(packet));
    });
    std::thread([this] { run(); }).detach();
  }

  static uint32_t process() { return static_cast<uint32_t>(number_from("VERBS_PROCESS")); }

  // Moves all packets as far as they go.
  void deliver_all() {
    for (bool moved = !verbs.quiet(); moved;) {
      moved = false;
      for (ibv_qp* pair : pairs) {
        while (move_one(pair)) moved = true;
      }
    }
    if (verbs.overflowed()) std::abort();
    std::erase_if(armed, [this](const auto& entry) {
      const auto [queue, completed] = entry;
      if (verbs.completed(queue) == completed) return false;
      static_cast<Channel*>(queue->channel)->events.push_back(queue);
      eventfd_write(queue->channel->fd, 1);
      return true;
    });
  }

  // The hardware thread has precedence, as a thread that polls without pause would starve it.
  std::mutex mutex;
  std::atomic<bool> due{false};
  theseus::EmulatedVerbs verbs;
  std::vector<ibv_qp*> pairs;
  std::deque<Nic> nics;
  std::map<ibv_cq*, uint64_t> armed;                    // with the completions before
  std::map<uint32_t, std::pair<ibv_mr*, int>> regions;  // by key, with their access
  uint32_t last_key = 0;
  std::string stalled_nic;
  std::thread::id stalling_thread;
  std::set<ibv_qp*> recent_pairs;  // made since the last stall began
  int recent_pairs_destroyed = 0;

 private:
  // The GIDs are IPv4 addresses: 127.0.0.1 and 127.0.0.2 for the two processes, else 10.<nic>.0.<host + 1>.
  void add_nics() {
    const auto add = [this](const std::string& name, int network, int rail, int host) {
      Nic& nic = nics.emplace_back();
      name.copy(nic.name, sizeof nic.name - 1);
      if (const char* const sysfs = std::getenv("VERBS_SYSFS"))
        (sysfs + ("/" + name)).copy(nic.ibdev_path, sizeof nic.ibdev_path - 1);
      nic.gid.raw[10] = nic.gid.raw[11] = 0xff;
      nic.gid.raw[12] = static_cast<uint8_t>(network);
      nic.gid.raw[13] = static_cast<uint8_t>(rail);
      nic.gid.raw[15] = static_cast<uint8_t>(1 + host);
    };
    for (int host = 0; host < number_from("VERBS_HOSTS"); ++host) {
      for (int rail = 0; rail < number_from("VERBS_NICS"); ++rail) {
        add("rxe" + std::to_string(host) + "_" + std::to_string(rail), 10, rail, host);
      }
    }
    if (nics.empty()) return add("emulated0", 127, 0, static_cast<int>(process()));
    verbs.check_keys([this](const ibv_qp& pair, const ibv_sge& memory, int access) {
      const auto found = regions.find(memory.lkey);
      if (found == regions.end()) return false;
      const auto [region, allowed] = found->second;
      const uint64_t offset = memory.addr - reinterpret_cast<uintptr_t>(region->addr);
      return region->pd == pair.pd && (allowed & access) == access && offset < region->length &&
             memory.length <= region->length - offset;
    });
  }

  bool move_one(ibv_qp* pair) {
    Nic& nic = nic_of(pair->context);
    if (nic.link == LinkState::Deaf || is_cut(pair)) return verbs.lose(pair);
    if (nic.link == LinkState::Held || (nic.link == LinkState::Slow && nic.allowance <= 0)) return false;
    const bool moved = verbs.deliver(pair);
    if (moved && nic.allowance > 0) --nic.allowance;
    return moved;
  }

  bool is_cut(ibv_qp* pair) {
    ibv_qp_attr attributes{};
    verbs.query_qp(pair, &attributes, 0);
    return std::ranges::any_of(nics, [&](const Nic& nic) {
      const bool is_peer = std::memcmp(&nic.gid, &attributes.ah_attr.grh.dgid, sizeof nic.gid) == 0;
      const bool dead = nic.link == LinkState::Silent || nic.link == LinkState::Down;
      return dead && (is_peer || &nic == &nic_of(pair->context));
    });
  }

  static std::pair<sockaddr_un, socklen_t> address_of(uint32_t process) {
    sockaddr_un address{};
    address.sun_family = AF_UNIX;
    const std::string name = std::string(std::getenv("VERBS_WIRE")) + "-" + std::to_string(process);
    std::memcpy(address.sun_path + 1, name.data(), name.size());
    return {address, static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + name.size())};
  }

  void send() {
    for (; !unsent_.empty(); unsent_.pop_front()) {
      const auto& [process, packet] = unsent_.front();
      const auto [to, size] = address_of(process);
      const ssize_t done =
          sendto(socket_, packet.data(), packet.size(), 0, reinterpret_cast<const sockaddr*>(&to), size);
      if (done < 0 && errno == EAGAIN) return;
    }
  }

  void receive() {
    std::vector<char> packet(1 << 16);
    for (ssize_t got = 0; (got = recv(socket_, packet.data(), packet.size(), 0)) > 4;) {
      uint32_t to = 0;
      std::memcpy(&to, packet.data(), sizeof to);
      verbs.arrived(to, {packet.begin() + 4, packet.begin() + got});
    }
  }

  void run() {
    for (auto ticked = std::chrono::steady_clock::now();;) {
      pollfd looked_at{socket_, POLLIN, 0};
      poll(&looked_at, 1, kTickMilliseconds);
      due = true;
      const std::lock_guard lock(mutex);
      due = false;
      receive();
      deliver_all();
      send();
      const auto now = std::chrono::steady_clock::now();
      if (now - ticked < std::chrono::milliseconds(kTickMilliseconds)) continue;
      ticked = now;
      verbs.tick();
      for (Nic& nic : nics) nic.allowance = 1;
    }
  }

  const int socket_;
  std::deque<std::pair<uint32_t, std::vector<char>>> unsent_;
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
  return locked([&](auto& verbs) {
    EmulatedTraffic& sent = nic_of(pair->context).traffic;
    sent.reads += request->opcode == IBV_WR_RDMA_READ ? 1 : 0;
    if (request->opcode == IBV_WR_RDMA_WRITE_WITH_IMM && request->num_sge > 0) {
      const ibv_sge& from = *request->sg_list;
      sent = {sent.writes + 1, sent.bytes + from.length, from.addr, request->wr.rdma.remote_addr, pair->qp_num,
              sent.reads};
    }
    return verbs.post_send(pair, request, bad);
  });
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
  const auto stalls = [&](auto&) {
    return device().stalled_nic == nic_of(domain->context).name &&
           device().stalling_thread != std::this_thread::get_id();
  };
  while (locked(stalls)) poll(nullptr, 0, 10 * kTickMilliseconds);
  return locked([&](auto& verbs) {
    ibv_qp* const made = verbs.create_qp(wanted->send_cq, wanted->recv_cq, wanted->cap.max_send_wr,
                                         wanted->cap.max_recv_wr, wanted->sq_sig_all != 0, wanted->srq);
    made->context = domain->context;
    made->pd = domain;
    device().pairs.push_back(made);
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

int ibv_query_device(ibv_context*, ibv_device_attr* attributes) {
  *attributes = {};
  attributes->phys_port_cnt = 1;
  return 0;
}

int ibv_query_port(ibv_context* context, uint8_t, _compat_ibv_port_attr* compatible) {
  auto& attributes = *reinterpret_cast<ibv_port_attr*>(compatible);
  attributes.state =
      locked([&](auto&) { return nic_of(context).link; }) == LinkState::Down ? IBV_PORT_DOWN : IBV_PORT_ACTIVE;
  attributes.max_mtu = attributes.active_mtu = IBV_MTU_4096;
  attributes.gid_tbl_len = nic_of(context).gid_index + 1;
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
  const int type = std::getenv("VERBS_GID_TYPE") == nullptr ? IBV_GID_TYPE_ROCE_V2 : number_from("VERBS_GID_TYPE");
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
  return locked([&](auto&) {
    const uint32_t key = ++device().last_key;
    return (device().regions[key] = {new ibv_mr{domain->context, domain, address, length, 0, key, key}, access}).first;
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
  locked([&](auto&) { device().regions.erase(region->lkey); });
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
  return locked([&](auto& verbs) {
    std::erase(device().pairs, pair);
    device().recent_pairs_destroyed += static_cast<int>(device().recent_pairs.erase(pair));
    verbs.destroy_qp(pair);
    return 0;
  });
}

int ibv_modify_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask) {
  return locked([&](auto& verbs) { return verbs.modify_qp(pair, attributes, mask); });
}

int ibv_query_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask, ibv_qp_init_attr*) {
  return locked([&](auto& verbs) { return verbs.query_qp(pair, attributes, mask); });
}

void emulated_verbs_set_link(const char* name, LinkState state) {
  locked([&](auto&) {
    for (Nic& nic : device().nics) {
      if (std::strcmp(nic.name, name) != 0) continue;
      const bool tells = (std::exchange(nic.link, state) == LinkState::Down) != (state == LinkState::Down);
      for (size_t i = 0; tells && i < nic.contexts.size(); ++i) eventfd_write(nic.contexts[i]->async_fd, 1);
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

int emulated_verbs_access(const char* name, const void* address, void** domain) {
  return locked([&](auto&) {
    for (const auto& [key, entry] : device().regions) {
      const auto [region, access] = entry;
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
    for (ibv_qp* pair : device().pairs) {
      if (std::strcmp(pair->context->device->name, name) == 0) selectors |= 1 << (verbs.sent_class(pair) >> 5);
    }
    return selectors;
  });
}

}  // extern "C"
