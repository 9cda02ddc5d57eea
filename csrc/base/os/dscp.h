// The DSCP of a socket's packets.
#pragma once

#include <netinet/in.h>
#include <sys/socket.h>

#include <atomic>
#include <cstdint>

namespace theseus {

// IPv4 over a socket of IPv6 has the one of IPv4, so both are set there. The kernel keeps ECN's bits of a TCP socket
// whatever they are here.
inline void set_socket_dscp(int fd, uint8_t dscp) {
  const int value = (dscp & 63) << 2;
  setsockopt(fd, IPPROTO_IP, IP_TOS, &value, sizeof value);
  int family = 0;
  socklen_t length = sizeof family;
  if (getsockopt(fd, SOL_SOCKET, SO_DOMAIN, &family, &length) == 0 && family == AF_INET6) {
    setsockopt(fd, IPPROTO_IPV6, IPV6_TCLASS, &value, sizeof value);
  }
}

inline uint8_t socket_dscp(int fd) {
  int value = 0;
  socklen_t length = sizeof value;
  getsockopt(fd, IPPROTO_IP, IP_TOS, &value, &length);
  return static_cast<uint8_t>((value >> 2) & 63);
}

// The DSCP of this process's TCP handshakes and control connections. It is 0 unless other jobs may have priority, whose
// data would starve them (ProcessServer::mark_control_traffic).
inline std::atomic<uint8_t> control_dscp{0};

// Before connect() or listen(), so that the first packet has it. An accepted socket inherits it from its listener.
inline void set_control_dscp(int fd) {
  if (const uint8_t dscp = control_dscp.load(std::memory_order_relaxed); dscp != 0) set_socket_dscp(fd, dscp);
}

}  // namespace theseus
