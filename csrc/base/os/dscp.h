// Sets the DSCP of a socket's packets.
#pragma once

#include <netinet/in.h>
#include <sys/socket.h>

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

}  // namespace theseus
