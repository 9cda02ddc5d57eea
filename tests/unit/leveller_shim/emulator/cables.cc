#include "unit/leveller_shim/emulator/cables.h"

#include <netinet/in.h>
#include <poll.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstdlib>
#include <utility>

#include "unit/leveller_shim/emulator/emu_pair.h"

namespace theseus::emulated {
namespace {

constexpr int kDatagrams = SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC;
using Datagram = std::array<char, 1 << 16>;

// A pair's number begins with that of its process.
class LocalCables final : public Cables {
 public:
  LocalCables() {
    const auto process = static_cast<uint32_t>(number_from("VERBS_PROCESS"));
    next_number_ = process << 16 | 17;
    const char* const wire = std::getenv("VERBS_WIRE");
    if (wire == nullptr) return;
    wire_ = wire;
    const auto [own, size] = address_of(process);
    if (bind(socket_, reinterpret_cast<const sockaddr*>(&own), size) != 0)
      give_up("another process has the same VERBS_WIRE and VERBS_PROCESS");
  }

  std::optional<uint32_t> add(const Nic& /*nic*/) override { return next_number_++; }

  void send(uint32_t to, std::vector<char> packet) override {
    if (wire_.empty()) return;  // to a pair that is gone
    const auto* const head = reinterpret_cast<const char*>(&to);
    packet.insert(packet.begin(), head, head + sizeof to);
    unsent_.emplace_back(to >> 16, std::move(packet));
  }

  void flush() override {
    for (; !unsent_.empty(); unsent_.pop_front()) {
      const auto& [process, packet] = unsent_.front();
      const auto [to, size] = address_of(process);
      const ssize_t done =
          sendto(socket_, packet.data(), packet.size(), 0, reinterpret_cast<const sockaddr*>(&to), size);
      if (done < 0 && errno == EAGAIN) return;
    }
  }

  void wait(int milliseconds) override {
    pollfd looked_at{socket_, POLLIN, 0};
    poll(&looked_at, 1, milliseconds);
  }

  void receive(EmulatedVerbs& verbs) override {
    for (ssize_t got = 0; (got = recv(socket_, room_.data(), room_.size(), 0)) > 4;) {
      uint32_t to = 0;
      std::memcpy(&to, room_.data(), sizeof to);
      verbs.arrived(to, {room_.begin() + 4, room_.begin() + got});
    }
  }

 private:
  std::pair<sockaddr_un, socklen_t> address_of(uint32_t process) const {
    sockaddr_un address{};
    address.sun_family = AF_UNIX;
    const size_t length =
        (wire_ + "-" + std::to_string(process)).copy(address.sun_path + 1, sizeof address.sun_path - 1);
    return {address, static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length)};
  }

  const int socket_ = socket(AF_UNIX, kDatagrams, 0);
  std::string wire_;
  uint32_t next_number_ = 0;
  std::deque<std::pair<uint32_t, std::vector<char>>> unsent_;
  Datagram room_{};
};

// A pair's number consists of its host, its rail and its port, so the processes need not know of each other.
class TestbedCables final : public Cables {
 public:
  std::optional<uint32_t> add(const Nic& nic) override {
    constexpr int kBufferBytes = 1 << 20;
    if (nic.host >= 32 || nic.rail >= 8) give_up("VERBS_INTERFACES serves at most 32 hosts with 8 NICs each");
    const int made = socket(AF_INET, kDatagrams, 0);
    if (made < 0) return std::nullopt;
    sockaddr_in own = address_of(nic.gid);
    socklen_t size = sizeof own;
    if (bind(made, reinterpret_cast<sockaddr*>(&own), size) != 0) {
      close(made);
      return std::nullopt;
    }
    getsockname(made, reinterpret_cast<sockaddr*>(&own), &size);
    for (const int buffer : {SO_SNDBUF, SO_RCVBUF})
      setsockopt(made, SOL_SOCKET, buffer, &kBufferBytes, sizeof kBufferBytes);
    const auto number = static_cast<uint32_t>(nic.host << 19 | nic.rail << 16 | ntohs(own.sin_port));
    epoll_event event{EPOLLIN, {.u32 = number}};
    epoll_ctl(epoll_, EPOLL_CTL_ADD, made, &event);
    ends_[number].socket = made;
    return number;
  }

  void connect(uint32_t pair, const ibv_ah_attr& peer) override { ends_.at(pair).peer = address_of(peer.grh.dgid); }

  void remove(uint32_t pair) override {
    epoll_ctl(epoll_, EPOLL_CTL_DEL, ends_.at(pair).socket, nullptr);  // a child may hold it open
    close(ends_.at(pair).socket);
    ends_.erase(pair);
  }

  // A real NIC serves its pairs in turn, so that neither an answer nor a short write waits behind other pairs' data.
  // Here they get the first priority. A pair's requests lose it for good with its first long one, and so stay in order.
  void send(uint32_t to, std::vector<char> packet) override {
    constexpr size_t kShortBytes = 1024;
    constexpr int kFirstPriority = 0xe0;
    PacketHead head;
    std::memcpy(&head, packet.data(), sizeof head);
    End& end = ends_.at(head.source);
    end.carries_data |= packet.size() > kShortBytes;
    const int priority = head.answer == kRequest && end.carries_data ? 0 : kFirstPriority;
    if (std::exchange(end.priority, priority) != priority)
      setsockopt(end.socket, IPPROTO_IP, IP_TOS, &priority, sizeof priority);
    end.peer.sin_port = htons(static_cast<uint16_t>(to));
    // A packet that cannot be sent is lost, and its pair repeats it.
    const ssize_t done =
        sendto(end.socket, packet.data(), packet.size(), 0, reinterpret_cast<sockaddr*>(&end.peer), sizeof end.peer);
    if (done < 0 && errno == EMSGSIZE) give_up("a READ between hosts must fit a datagram: read at most 63 KiB");
  }

  void wait(int milliseconds) override {
    ready_count_ = epoll_wait(epoll_, ready_.data(), static_cast<int>(ready_.size()), milliseconds);
  }

  void receive(EmulatedVerbs& verbs) override {
    for (int index = 0; index < ready_count_; ++index) {
      const auto end = ends_.find(uint32_t{ready_[index].data.u32});
      if (end == ends_.end()) continue;
      for (ssize_t got = 0; (got = read(end->second.socket, room_.data(), room_.size())) > 0;)
        verbs.arrived(end->first, {room_.begin(), room_.begin() + got});
    }
  }

 private:
  struct End {
    int socket = -1;
    sockaddr_in peer{};
    bool carries_data = false;
    int priority = 0;
  };

  static sockaddr_in address_of(const ibv_gid& gid) {
    sockaddr_in address{};
    address.sin_family = AF_INET;
    std::memcpy(&address.sin_addr, gid.raw + 12, sizeof address.sin_addr);
    return address;
  }

  const int epoll_ = epoll_create1(EPOLL_CLOEXEC);
  std::map<uint32_t, End> ends_;
  std::array<epoll_event, 64> ready_{};
  int ready_count_ = 0;
  Datagram room_{};
};

}  // namespace

std::unique_ptr<Cables> local_cables() { return std::make_unique<LocalCables>(); }
std::unique_ptr<Cables> testbed_cables() { return std::make_unique<TestbedCables>(); }

}  // namespace theseus::emulated
