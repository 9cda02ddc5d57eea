// The NICs that this process uses, in the order of its rails: first its own, then its backups.
//
// Its own are those that the settings name. A backup is a NIC that another rank on this host has as its own. Plans use
// a backup only where no rank of the communicator can relay; failover uses it when the own NIC stalls. Backups are only
// ever appended, so a rail means the same NIC in all communicators of the process.
#pragma once

#include <string>
#include <vector>

#include "base/result.h"
#include "net/interfaces.h"
#include "transport/peer.h"

namespace theseus {

struct ProcessNic {
  Nic nic;
  NicId id = 0;
  Address listener;
  bool backup = false;
};

// The id of the NIC with this address on this host. `repeat` counts earlier rails of the process with the same address.
NicId nic_id(const std::string& host_identity, const Address& address, int repeat = 0);

// Listens on each of them. From any thread.
Result<std::vector<ProcessNic>> process_nics();
// Fills in `rails`, `nics` and `backups`.
Status describe_nics(Peer& self);

// Whether some rank should take more backups. Equal on all ranks that have the same `peers`.
bool lacks_backups(const std::vector<Peer>& peers);
// Takes the NICs of the other ranks on the host of `rank` as backups of this process.
void adopt_backups(const std::vector<Peer>& peers, int rank);

}  // namespace theseus
