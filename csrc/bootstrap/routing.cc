#include "bootstrap/routing.h"

#include <linux/rtnetlink.h>
#include <net/if.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <array>
#include <cstring>

#include "base/os/fd.h"
#include "bootstrap/socket.h"

namespace theseus {
namespace {

template <class T>
void append_struct(std::string& bytes, const T& value) {
  bytes.append(reinterpret_cast<const char*>(&value), sizeof value);
}

void append_ip(std::string& bytes, unsigned short type, const Address& address) {
  sockaddr_storage storage{};
  address.to_sockaddr(&storage);
  if (address.family() == AF_INET) {
    append_struct(bytes, rtattr{RTA_LENGTH(sizeof(in_addr)), type});
    append_struct(bytes, reinterpret_cast<const sockaddr_in&>(storage).sin_addr);
  } else {
    append_struct(bytes, rtattr{RTA_LENGTH(sizeof(in6_addr)), type});
    append_struct(bytes, reinterpret_cast<const sockaddr_in6&>(storage).sin6_addr);
  }
}

std::string route_request(const Address& source, const Address& destination) {
  rtmsg route{};
  route.rtm_family = static_cast<unsigned char>(destination.family());
  route.rtm_dst_len = route.rtm_src_len = destination.family() == AF_INET ? 32 : 128;
  std::string body, request;
  append_struct(body, route);
  append_ip(body, RTA_SRC, source);
  append_ip(body, RTA_DST, destination);
  append_struct(request, nlmsghdr{static_cast<uint32_t>(NLMSG_LENGTH(body.size())), RTM_GETROUTE, NLM_F_REQUEST, 0, 0});
  return request + body;
}

}  // namespace

// The kernel answers during send(), so recv() does not have to wait.
std::string egress_interface(const Address& source, const Address& destination) {
  const Fd fd(socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC | SOCK_NONBLOCK, NETLINK_ROUTE));
  const std::string request = route_request(source, destination);
  if (!fd || send(fd.get(), request.data(), request.size(), 0) < 0) return {};
  std::array<char, 4096> reply{};
  const ssize_t length = recv(fd.get(), reply.data(), reply.size(), 0);
  nlmsghdr header{};
  std::memcpy(&header, reply.data(), sizeof header);
  if (length <= 0 || header.nlmsg_type != RTM_NEWROUTE) return {};
  for (size_t at = NLMSG_SPACE(sizeof(rtmsg)); at + RTA_LENGTH(sizeof(unsigned)) <= static_cast<size_t>(length);) {
    rtattr attribute{};
    unsigned index = 0;
    std::memcpy(&attribute, &reply[at], sizeof attribute);
    std::memcpy(&index, &reply[at + sizeof attribute], sizeof index);
    std::array<char, IF_NAMESIZE> name{};
    if (attribute.rta_type == RTA_OIF) return if_indextoname(index, name.data()) != nullptr ? name.data() : "";
    if (attribute.rta_len < sizeof attribute) break;
    at += RTA_ALIGN(attribute.rta_len);
  }
  return {};
}

// Connecting a datagram socket only looks up the route, and needs no netlink.
Address source_address(const Address& destination) {
  const Socket probe{Fd(socket(destination.family(), SOCK_DGRAM | SOCK_CLOEXEC, 0))};
  sockaddr_storage address{};
  const socklen_t length = destination.with_port(1).to_sockaddr(&address);
  if (!probe.valid() || connect(probe.fd(), reinterpret_cast<sockaddr*>(&address), length) != 0) return {};
  return probe.local_address().with_port(0);
}

}  // namespace theseus
