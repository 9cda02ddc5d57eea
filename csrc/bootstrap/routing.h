// Asks the kernel how it routes a connection.
#pragma once

#include <string>

#include "bootstrap/address.h"

namespace theseus {

// The interface by which packets from `source` to `destination` leave. Binding a socket to a NIC's address does not
// decide that. Empty if there is no route, or the kernel does not say.
std::string egress_interface(const Address& source, const Address& destination);

// The address from which this host would send to `destination`; invalid without a route. Sends nothing.
Address source_address(const Address& destination);

}  // namespace theseus
