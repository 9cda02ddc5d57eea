// Which network interfaces to use: NCCL_SOCKET_IFNAME's rules as a pure function, and the rails of this process.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "base/result.h"
#include "net/address.h"

namespace theseus {

struct InterfaceAddress {
  Address address;
  int prefix_length = 0;
};

struct Interface {
  std::string name;
  std::vector<InterfaceAddress> addresses;
  bool running = true;
};

// Interfaces of this network namespace that carry an IPv4 or IPv6 address, in the kernel's order.
Result<std::vector<Interface>> list_interfaces();

// A rail: one NIC of this process, with at most one address of each family (IPv4 first), port 0.
struct Nic {
  std::string name;
  std::vector<Address> addresses;
};

struct InterfaceRules {
  std::string ifname;           // NCCL_SOCKET_IFNAME
  std::string family;           // NCCL_SOCKET_FAMILY
  std::optional<Address> root;  // NCCL_COMM_ID's address, where set: its subnet comes before the rest
};

// NCCL's choice, in order. ifname: optional ^, optional =, comma list of prefixes (= : whole names); blanks are
// trimmed; IP addresses and subnets (10.0.0.0/8) are accepted too, and choose that address of the interface;
// ":port" after a name is ignored, as NCCL does.
// Without a list: ib*, the root's subnet, all but docker*, lo*, virbr*, then docker*, lo*, virbr*. ::1 counts only
// where nothing else is there. SystemError without a match: lists the candidates and why each was passed over.
Result<std::vector<Nic>> choose_interfaces(const std::vector<Interface>& interfaces, const InterfaceRules& rules);

// THESEUS_NICS: names or IP addresses, in the order given; an address may repeat. InvalidArgument names the bad entry.
Result<std::vector<Nic>> resolve_nics(const std::vector<Interface>& interfaces, const std::string& list,
                                      const std::string& family);

// THESEUS_NICS may hold one list for each local rank, separated by ';'. Returns that of `local_rank`, counting modulo
// the lists; `local_rank` is the launcher's text, and empty if there is none. A single list serves every rank.
Result<std::string> nics_of_local_rank(const std::string& lists, const std::string& local_rank);

// The rails of this process by its settings: THESEUS_NICS; for a virtual host (THESEUS_HOST) loopback; else
// NCCL_SOCKET_IFNAME's choice.
Result<std::vector<Nic>> local_nics();

// Where peers reach this process's server: addresses of the first NIC chosen, IPv4 first, port 0. Virtual hosts:
// loopback. Where that address is not routable and the first of THESEUS_NICS is, the latter.
Result<std::vector<Address>> control_addresses();

// Ranks with equal identities share memory: THESEUS_HOST, else NCCL_HOSTID, else boot id and network namespace.
std::string host_identity();
// Equal in processes that can pass descriptors to each other: one kernel, network namespace and user.
std::string sharing_domain();
// gethostname(), or "localhost".
std::string host_name();

}  // namespace theseus
