// A libibverbs.so.1 for tests: one device, whose queue pairs are the emulator's. Processes with the same VERBS_WIRE
// reach each other; VERBS_PROCESS, 0 or 1, tells them apart. What a program links to or looks up has the true names and
// versions.
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>

#include <atomic>
#include <cerrno>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <mutex>
#include <string>
#include <thread>

#include "rdma/verbs/emu.h"

#undef ibv_reg_mr
#undef ibv_get_device_list

namespace {

constexpr int kTickMilliseconds = 1;

// The device and its cable. A thread is the hardware.
class Device {
 public:
  Device() : verbs(process() << 16 | 17), socket_(::socket(AF_UNIX, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0)) {
    const auto [own, size] = address_of(process());
    if (bind(socket_, reinterpret_cast<const sockaddr*>(&own), size) != 0) std::abort();
    verbs.send_away([this](uint32_t to, std::vector<char> packet) {
      const auto* const head = reinterpret_cast<const char*>(&to);
      packet.insert(packet.begin(), head, head + sizeof to);
      unsent_.emplace_back(to >> 16, std::move(packet));
    });
    std::thread([this] { run(); }).detach();
  }

  static uint32_t process() { return static_cast<uint32_t>(std::atoi(std::getenv("VERBS_PROCESS"))); }

  // The hardware thread has precedence, as a thread that polls without pause would starve it.
  std::mutex mutex;
  std::atomic<bool> due{false};
  theseus::EmulatedVerbs verbs;
  std::vector<ibv_qp*> pairs;

 private:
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
      for (ibv_qp* pair : pairs) {
        while (verbs.deliver(pair)) {
        }
      }
      send();
      const auto now = std::chrono::steady_clock::now();
      if (now - ticked < std::chrono::milliseconds(kTickMilliseconds)) continue;
      ticked = now;
      verbs.tick();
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
  return locked([&](auto& verbs) { return verbs.post_send(pair, request, bad); });
}
int post_recv(ibv_qp* pair, ibv_recv_wr* request, ibv_recv_wr** bad) {
  return locked([&](auto& verbs) { return verbs.post_recv(pair, request, bad); });
}
int poll_cq(ibv_cq* queue, int count, ibv_wc* completions) {
  return locked([&](auto& verbs) { return verbs.poll_cq(queue, count, completions); });
}

ibv_device the_device{};

}  // namespace

extern "C" {

ibv_device** ibv_get_device_list(int* count) {
  if (count != nullptr) *count = 1;
  std::strcpy(the_device.name, "emulated0");
  return new ibv_device*[2]{&the_device, nullptr};
}

void ibv_free_device_list(ibv_device** list) { delete[] list; }

ibv_context* ibv_open_device(ibv_device* opened) {
  auto* const made = new ibv_context{};
  made->device = opened;
  made->ops.post_send = post_send;
  made->ops.post_recv = post_recv;
  made->ops.poll_cq = poll_cq;
  return made;
}

int ibv_close_device(ibv_context* context) {
  delete context;
  return 0;
}

int ibv_query_gid(ibv_context*, uint8_t, int, ibv_gid* gid) {
  // 127.0.0.1 and 127.0.0.2, as IPv4 addresses are gids.
  *gid = {};
  gid->raw[10] = gid->raw[11] = 0xff;
  gid->raw[12] = 127;
  gid->raw[15] = static_cast<uint8_t>(1 + Device::process());
  return 0;
}

ibv_pd* ibv_alloc_pd(ibv_context* context) { return new ibv_pd{context, 0}; }

int ibv_dealloc_pd(ibv_pd* domain) {
  delete domain;
  return 0;
}

ibv_cq* ibv_create_cq(ibv_context* context, int entries, void*, ibv_comp_channel*, int) {
  return locked([&](auto& verbs) {
    ibv_cq* const made = verbs.create_cq(entries);
    made->context = context;
    return made;
  });
}

int ibv_destroy_cq(ibv_cq*) { return 0; }

ibv_qp* ibv_create_qp(ibv_pd* domain, ibv_qp_init_attr* wanted) {
  return locked([&](auto& verbs) {
    ibv_qp* const made = verbs.create_qp(wanted->send_cq, wanted->recv_cq, wanted->cap.max_send_wr,
                                         wanted->cap.max_recv_wr, wanted->sq_sig_all != 0, wanted->srq);
    made->context = domain->context;
    device().pairs.push_back(made);
    return made;
  });
}

int ibv_destroy_qp(ibv_qp* pair) {
  return locked([&](auto& verbs) {
    std::erase(device().pairs, pair);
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

}  // extern "C"
