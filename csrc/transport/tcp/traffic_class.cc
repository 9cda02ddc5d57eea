#include "transport/tcp/traffic_class.h"

#include <netinet/in.h>
#include <sys/socket.h>

#include <atomic>
#include <cstring>
#include <mutex>
#include <set>

#include "base/os/dscp.h"
#include "base/os/per_process.h"

namespace theseus {
namespace {

// Never destroyed: connections may outlive main().
struct ClassRegistry {
  std::atomic<bool> asked{false};
  std::atomic<uint64_t> version{0};
  std::mutex mutex;  // guards `all`
  std::set<ConnectionName> all;
};

ClassRegistry& class_registry() {
  return per_process([] { return new ClassRegistry; });
}

void read(const sockaddr_storage& from, std::array<uint8_t, 16>& address, uint16_t& port) {
  if (from.ss_family == AF_INET) {
    const auto& ipv4 = reinterpret_cast<const sockaddr_in&>(from);
    address = {};
    address[10] = address[11] = 0xff;
    std::memcpy(&address[12], &ipv4.sin_addr, 4);
    port = ntohs(ipv4.sin_port);
  } else if (from.ss_family == AF_INET6) {
    const auto& ipv6 = reinterpret_cast<const sockaddr_in6&>(from);
    std::memcpy(address.data(), &ipv6.sin6_addr, 16);
    port = ntohs(ipv6.sin6_port);
  }
}

}  // namespace

void TrafficClass::join(int fd) {
  leave();
  fd_ = fd;
  dscp_ = dscp_of_handshake_ = socket_dscp(fd);
  was_lowered_ = false;
  if (!class_registry().asked.load(std::memory_order_relaxed)) return;
  sockaddr_storage own{}, other{};
  socklen_t length = sizeof own;
  if (getsockname(fd, reinterpret_cast<sockaddr*>(&own), &length) != 0) return;
  length = sizeof other;
  if (getpeername(fd, reinterpret_cast<sockaddr*>(&other), &length) != 0) return;
  read(own, name_.source, name_.source_port);
  read(other, name_.destination, name_.destination_port);
  const std::lock_guard lock(class_registry().mutex);
  class_registry().all.insert(name_);
  class_registry().version.fetch_add(1, std::memory_order_relaxed);
}

void TrafficClass::leave() {
  fd_ = -1;
  dscp_ = 0;
  if (name_.source_port == 0) return;
  const std::lock_guard lock(class_registry().mutex);
  class_registry().all.erase(name_);
  class_registry().version.fetch_add(1, std::memory_order_relaxed);
  name_ = {};
}

void TrafficClass::change(uint8_t dscp) {
  dscp_ = dscp;
  if (fd_ >= 0) set_socket_dscp(fd_, dscp);
}

void ClassedConnections::begin() { class_registry().asked.store(true, std::memory_order_relaxed); }

uint64_t ClassedConnections::version() { return class_registry().version.load(std::memory_order_relaxed); }

std::vector<ConnectionName> ClassedConnections::list() {
  const std::lock_guard lock(class_registry().mutex);
  return {class_registry().all.begin(), class_registry().all.end()};
}

}  // namespace theseus
