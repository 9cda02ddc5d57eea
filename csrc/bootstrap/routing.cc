#include "bootstrap/routing.h"

#include <linux/rtnetlink.h>
#include <net/if.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <map>
#include <string_view>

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

// Zeros where `bytes` is too short.
template <class T>
T struct_at(std::string_view bytes) {
  T value{};
  bytes.copy(reinterpret_cast<char*>(&value), sizeof value);
  return value;
}

std::string_view after(std::string_view bytes, size_t count) { return bytes.substr(std::min(bytes.size(), count)); }

// Of a message of type RTM_NEWROUTE. Empty if it has no such attribute.
std::string_view route_attribute(std::string_view message, unsigned short type) {
  for (std::string_view rest = after(message, NLMSG_SPACE(sizeof(rtmsg))); !rest.empty();) {
    const auto attribute = struct_at<rtattr>(rest);
    if (attribute.rta_len < sizeof attribute) break;
    if (attribute.rta_type == type) return after(rest.substr(0, attribute.rta_len), sizeof attribute);
    rest = after(rest, RTA_ALIGN(attribute.rta_len));
  }
  return {};
}

std::string interface_name(unsigned index) {
  std::array<char, IF_NAMESIZE> name{};
  return if_indextoname(index, name.data()) != nullptr ? name.data() : "";
}

Address ip_from(int family, std::string_view bytes) {
  const sockaddr_in four{.sin_family = AF_INET, .sin_port = 0, .sin_addr = struct_at<in_addr>(bytes), .sin_zero = {}};
  sockaddr_in6 six{};
  six.sin6_family = AF_INET6;
  six.sin6_addr = struct_at<in6_addr>(bytes);
  return Address::from_sockaddr(family == AF_INET ? reinterpret_cast<const sockaddr*>(&four)
                                                  : reinterpret_cast<const sockaddr*>(&six));
}

// False if the route names its next hop only by an id. `names`: of interfaces, by index.
bool add_routes(std::string_view message, std::map<unsigned, std::string>& names, std::vector<KernelRoute>& routes) {
  const auto route = struct_at<rtmsg>(after(message, NLMSG_HDRLEN));
  if (route.rtm_type != RTN_UNICAST || (route.rtm_family != AF_INET && route.rtm_family != AF_INET6)) return true;
  std::vector<unsigned> indices;
  if (const std::string_view index = route_attribute(message, RTA_OIF); !index.empty())
    indices.push_back(struct_at<unsigned>(index));
  for (std::string_view hops = route_attribute(message, RTA_MULTIPATH); !hops.empty();) {
    const auto hop = struct_at<rtnexthop>(hops);
    if (hop.rtnh_len < sizeof hop) break;
    indices.push_back(static_cast<unsigned>(hop.rtnh_ifindex));
    hops = after(hops, RTNH_ALIGN(hop.rtnh_len));
  }
  for (const unsigned index : indices) {
    if (!names.contains(index)) names[index] = interface_name(index);
    routes.push_back({names[index], ip_from(route.rtm_family, route_attribute(message, RTA_DST)), route.rtm_dst_len});
  }
  return !indices.empty();
}

// The kernel answers during send() and recv(), so neither has to wait.
Fd ask_kernel(const std::string& request) {
  Fd fd(socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC | SOCK_NONBLOCK, NETLINK_ROUTE));
  return fd && send(fd.get(), request.data(), request.size(), 0) >= 0 ? std::move(fd) : Fd();
}

std::string next_reply(const Fd& fd) {
  if (fd.get() < 0) return {};
  std::string reply(32 << 10, '\0');  // the most that the kernel puts into one
  reply.resize(static_cast<size_t>(std::max<ssize_t>(recv(fd.get(), reply.data(), reply.size(), 0), 0)));
  return reply;
}

}  // namespace

std::string egress_interface(const Address& source, const Address& destination) {
  const std::string reply = next_reply(ask_kernel(route_request(source, destination)));
  if (struct_at<nlmsghdr>(reply).nlmsg_type != RTM_NEWROUTE) return {};
  const std::string_view index = route_attribute(reply, RTA_OIF);
  return index.empty() ? "" : interface_name(struct_at<unsigned>(index));
}

std::optional<std::vector<KernelRoute>> list_routes() {
  constexpr size_t kMostRoutes = 16384;
  std::string request;
  append_struct(request, nlmsghdr{NLMSG_LENGTH(sizeof(rtmsg)), RTM_GETROUTE, NLM_F_REQUEST | NLM_F_DUMP, 0, 0});
  append_struct(request, rtmsg{});
  const Fd fd = ask_kernel(request);
  std::vector<KernelRoute> routes;
  std::map<unsigned, std::string> names;
  for (std::string reply = next_reply(fd); !reply.empty() && routes.size() < kMostRoutes; reply = next_reply(fd)) {
    for (std::string_view rest = reply; !rest.empty();) {
      const auto header = struct_at<nlmsghdr>(rest);
      if (header.nlmsg_type == NLMSG_DONE) return routes;
      if (header.nlmsg_type != RTM_NEWROUTE || header.nlmsg_len < sizeof header ||
          !add_routes(rest.substr(0, header.nlmsg_len), names, routes))
        return std::nullopt;
      rest = after(rest, NLMSG_ALIGN(header.nlmsg_len));
    }
  }
  return std::nullopt;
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
