// Asks the kernel for its interfaces (bootstrap/interfaces.h), in whichever way a sandbox allows.
#include <arpa/inet.h>
#include <ifaddrs.h>
#include <linux/ethtool.h>
#include <linux/sockios.h>
#include <net/if.h>
#include <netinet/in.h>
#include <sys/ioctl.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>
#include <fstream>
#include <string_view>

#include "base/os/fd.h"
#include "bootstrap/interfaces.h"

namespace theseus {
namespace {

int prefix_length_of(const sockaddr* netmask, int family) {
  if (netmask == nullptr) return 0;
  if (family == AF_INET) {
    sockaddr_in mask{};
    std::memcpy(&mask, netmask, sizeof mask);
    return std::popcount(mask.sin_addr.s_addr);
  }
  sockaddr_in6 mask{};
  std::memcpy(&mask, netmask, sizeof mask);
  int length = 0;
  for (const uint8_t byte : mask.sin6_addr.s6_addr) length += std::popcount(byte);
  return length;
}

class InterfaceList {
 public:
  // False, with errno: netlink is refused.
  bool read_netlink() {
    ifaddrs* list = nullptr;
    if (getifaddrs(&list) != 0) return false;
    for (const ifaddrs* entry = list; entry != nullptr; entry = entry->ifa_next) {
      const Address address = Address::from_sockaddr(entry->ifa_addr);
      add(entry->ifa_name, entry->ifa_flags, {address, prefix_length_of(entry->ifa_netmask, address.family())});
    }
    freeifaddrs(list);
    return true;
  }

  void read_ipv4_by_ioctl() {
    constexpr size_t kMostAddresses = 1024;
    std::vector<ifreq> entries(kMostAddresses);
    ifconf all{};
    all.ifc_len = static_cast<int>(entries.size() * sizeof(ifreq));
    all.ifc_req = entries.data();
    if (ioctl(socket_.get(), SIOCGIFCONF, &all) != 0) return;
    entries.resize(static_cast<size_t>(all.ifc_len) / sizeof(ifreq));
    for (ifreq& entry : entries) {
      const Address address = Address::from_sockaddr(&entry.ifr_addr);
      const bool has_mask = ioctl(socket_.get(), SIOCGIFNETMASK, &entry) == 0;
      const int length = has_mask ? prefix_length_of(&entry.ifr_netmask, AF_INET) : 32;
      add(entry.ifr_name, flags_of(entry.ifr_name), {address, length});
    }
  }

  // Each line: 32 hexadecimal digits, index, prefix length, scope, flags, name.
  void read_ipv6_from_proc() {
    std::ifstream file("/proc/net/if_inet6");
    std::string digits, name;
    for (int index = 0, length = 0, unused = 0;
         file >> std::hex >> digits >> index >> length >> unused >> unused >> name && digits.size() == 32;) {
      for (size_t at = 28; at > 0; at -= 4) digits.insert(at, ":");
      if (digits.starts_with("fe80")) digits += "%" + std::to_string(index);
      if (const auto address = Address::parse(digits); address.ok()) add(name, flags_of(name), {*address, length});
    }
  }

  std::vector<Interface> take() { return std::move(interfaces_); }

 private:
  static ifreq request_for(const std::string& name) {
    ifreq request{};
    name.copy(request.ifr_name, IFNAMSIZ - 1);
    return request;
  }

  unsigned flags_of(const std::string& name) const {
    ifreq request = request_for(name);
    if (ioctl(socket_.get(), SIOCGIFFLAGS, &request) != 0) return IFF_UP | IFF_RUNNING;
    return static_cast<unsigned short>(request.ifr_flags);
  }

  // By the driver, since /sys may be hidden, or show another network namespace.
  Interface::Kind kind_of(const std::string& name, unsigned flags) const {
    static constexpr auto kOverlays =
        std::to_array<std::string_view>({"bridge", "openvswitch", "tun", "dummy", "vxlan", "geneve", "wireguard"});
    if ((flags & IFF_POINTOPOINT) != 0) return Interface::Kind::Overlay;
    ethtool_drvinfo info{};
    info.cmd = ETHTOOL_GDRVINFO;
    ifreq request = request_for(name);
    request.ifr_data = reinterpret_cast<char*>(&info);
    if (ioctl(socket_.get(), SIOCETHTOOL, &request) != 0) return Interface::Kind::Plain;
    const std::string_view driver = info.driver;
    if (driver == "veth") return Interface::Kind::Veth;
    return std::ranges::count(kOverlays, driver) > 0 ? Interface::Kind::Overlay : Interface::Kind::Plain;
  }

  uint32_t megabits_of(const std::string& name) const {
    ethtool_cmd link{};
    link.cmd = ETHTOOL_GSET;
    ifreq request = request_for(name);
    request.ifr_data = reinterpret_cast<char*>(&link);
    if (ioctl(socket_.get(), SIOCETHTOOL, &request) != 0) return 0;
    const uint32_t megabits = ethtool_cmd_speed(&link);
    return megabits == static_cast<uint32_t>(SPEED_UNKNOWN) ? 0 : megabits;
  }

  void add(const std::string& name, unsigned flags, const InterfaceAddress& address) {
    if (!address.address.valid()) return;
    auto found = std::ranges::find(interfaces_, name, &Interface::name);
    if (found == interfaces_.end()) {
      const bool running = (flags & IFF_UP) != 0 && (flags & IFF_RUNNING) != 0;
      found = interfaces_.insert(found, Interface{name, {}, running, kind_of(name, flags), megabits_of(name)});
    }
    found->addresses.push_back(address);
  }

  const Fd socket_{socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0)};
  std::vector<Interface> interfaces_;
};

}  // namespace

Result<std::vector<Interface>> list_interfaces() {
  InterfaceList list;
  if (list.read_netlink()) return list.take();
  const int error = errno;
  list.read_ipv4_by_ioctl();
  list.read_ipv6_from_proc();
  std::vector<Interface> found = list.take();
  if (found.empty()) return descriptor_error("cannot list the network interfaces", error);
  return found;
}

}  // namespace theseus
