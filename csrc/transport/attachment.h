// How a NIC is attached to the network, as far as its own host can tell. Ranks pair their NICs by this (rail_map.h).
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "bootstrap/address.h"

namespace theseus {

// A NIC that is this many times slower than another is on a front-end or management network.
inline constexpr uint32_t kStandbyRatio = 4;

struct Attachment {
  enum class Origin : uint8_t {
    Found,    // by a pattern, or by default
    Listed,   // in THESEUS_NICS or GLOO_SOCKET_IFNAME, whose order counts
    Doubtful  // a veth that may lead anywhere: it serves only as a cable
  };

  std::string name;       // of the interface or the RDMA port
  Address address = {};   // of RoCE: that of its GID; invalid: it has none, as on InfiniBand
  uint8_t prefix = 0;     // of its subnet; 0: unknown
  bool confined = false;  // no route through it leads beyond that subnet
  bool down = false;
  Origin origin = Origin::Found;
  uint32_t megabits = 0;  // 0: unknown
  bool near = false;      // of an RDMA port: see near_nics.h

  // Whether it counts as a rail where no peer tells more.
  bool is_expected() const { return origin == Origin::Listed || (origin == Origin::Found && !down); }
};

// A rail between two ranks, as the number that each has for its NIC.
struct RailPair {
  int own = 0;
  int peer = 0;

  bool operator==(const RailPair&) const = default;
};

// The rails from one rank to another.
struct PeerRails {
  std::vector<RailPair> pairs;  // in the same order at both ends
  int primary = 0;              // how many of them carry traffic; the others stand by for failover
};

}  // namespace theseus
