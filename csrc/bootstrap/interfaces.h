// Which network interfaces to use: NCCL_SOCKET_IFNAME's rules as a pure function, and the rails of this process.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "base/result.h"
#include "bootstrap/address.h"

namespace theseus {

struct InterfaceAddress {
  Address address;
  int prefix_length = 0;
};

struct Interface {
  std::string name;
  std::vector<InterfaceAddress> addresses;
  bool running = true;
  enum class Kind : uint8_t {
    Plain,
    Veth,     // a pod's NIC, or the host's end of one
    Overlay,  // a bridge, a tunnel or a dummy
  } kind = Kind::Plain;
  uint32_t megabits = 0;  // of its link; 0: unknown
};

// Interfaces of this network namespace that carry an IPv4 or IPv6 address, in the kernel's order.
Result<std::vector<Interface>> list_interfaces();

// A rail: one NIC of this process, with at most one address of each family (the best first), port 0.
struct Nic {
  std::string name;
  std::vector<Address> addresses;
};

struct InterfaceRules {
  std::string ifname;           // NCCL_SOCKET_IFNAME
  std::string family;           // NCCL_SOCKET_FAMILY
  std::optional<Address> root;  // NCCL_COMM_ID's address, where set: its subnet comes before the rest
  Address source = {};          // the own address from which the job's root is reached; invalid: not known
};

// NCCL's choice, in order. ifname: optional ^, optional =, comma list of prefixes (= : whole names); blanks are
// trimmed; IP addresses and subnets (10.0.0.0/8) are accepted too, and choose that address of the interface;
// ":port" after a name is ignored, as NCCL does.
// Without a list, the first of these that is not empty: ib*; the root's subnet; the interface of `source` and the other
// NICs; all NICs; bridges and tunnels; NICs with link-local addresses; lo*; virbr*. Interfaces with only link-local
// addresses, and ::1, count only where nothing else is there or the list has their whole name.
// SystemError without a match: lists the candidates and why each was passed over.
Result<std::vector<Nic>> choose_interfaces(const std::vector<Interface>& interfaces, const InterfaceRules& rules);

// THESEUS_NICS: names or IP addresses, in the order given; an address may repeat. InvalidArgument names the bad entry.
Result<std::vector<Nic>> resolve_nics(const std::vector<Interface>& interfaces, const std::string& list,
                                      const std::string& family);

// GLOO_SOCKET_IFNAME: whole names, in the order given. InvalidArgument names the bad one.
Result<std::vector<Nic>> resolve_gloo_names(const std::vector<Interface>& interfaces, const std::string& list,
                                            const std::string& family);

// THESEUS_NICS may hold one list for each local rank, separated by ';'. Returns that of `local_rank`, counting modulo
// the lists; `local_rank` is the launcher's text, and empty if there is none. A single list serves every rank.
Result<std::string> nics_of_local_rank(const std::string& lists, const std::string& local_rank);

// Tells this process of a host (a name or an address) that all ranks of its job reach, such as that of rank 0. Without
// a setting, the interface that leads there has the control address, and is a rail. The first such host that is not
// loopback holds, so that a rail stays the same NIC in all communicators. MASTER_ADDR counts after those noted. Nothing
// is sent to it.
void note_root(const std::string& host);

// `gloo_names` for a group that replaces gloo, if NCCL's variables leave no interface that can reach the job's root;
// else empty.
std::string interfaces_despite_nccl();

// The rails of this process: THESEUS_NICS; else `gloo_names` (GLOO_SOCKET_IFNAME, for a group of the torch backend);
// for a virtual host (THESEUS_HOST) loopback; else NCCL_SOCKET_IFNAME's choice.
Result<std::vector<Nic>> local_nics(const std::string& gloo_names = "");

// What local_nics() has passed over only because it is down, or is a veth that may lead anywhere. Peers may still have
// a use for it.
std::vector<Nic> passed_over_nics(const std::vector<Interface>& interfaces, const std::vector<Nic>& chosen);

// The first rails that this process chose by `gloo_names` or by its root, as a value of THESEUS_NICS; else empty. For
// an agent that it starts, which knows neither.
std::string nics_beyond_settings();

// Where peers reach this process's server: addresses of the first NIC chosen, port 0. Virtual hosts: loopback. Where
// that address is not routable and the first of THESEUS_NICS is, the latter. `gloo_names` come before
// NCCL_SOCKET_IFNAME, unless THESEUS_NICS is set too: those two together describe the host's networks in full.
Result<std::vector<Address>> control_addresses(const std::string& gloo_names = "");

// Equal in processes of one kernel and network namespace.
std::string network_identity();
// Ranks with equal identities share memory: THESEUS_HOST, else NCCL_HOSTID, else network_identity().
std::string host_identity();
// Equal in processes that can pass descriptors to each other: one kernel, network namespace and user.
std::string sharing_domain();
// gethostname(), or "localhost".
std::string host_name();

}  // namespace theseus
