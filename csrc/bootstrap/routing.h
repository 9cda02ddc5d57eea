// Asks the kernel how it routes a connection.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "bootstrap/address.h"

namespace theseus {

// The interface by which packets from `source` to `destination` leave. Binding a socket to a NIC's address does not
// decide that. Empty if there is no route, or the kernel does not say.
std::string egress_interface(const Address& source, const Address& destination);

struct KernelRoute {
  std::string interface;
  Address destination;
  int prefix_length = 0;
};

// The unicast routes of all tables, one for each next hop. Nothing if the kernel does not say, or has very many.
std::optional<std::vector<KernelRoute>> list_routes();

// The address from which this host would send to `destination`; invalid without a route. Sends nothing.
Address source_address(const Address& destination);

}  // namespace theseus
