// The NICs that this process uses, in the order of its rails: first its own, then its backups.
//
// Its own are those that the settings choose, whether up or down; rail_map.h tells which of them reach a peer.
// A backup is a NIC that another rank on this host has as its own. Plans use
// a backup only where no rank of the communicator can relay; failover uses it when the own NIC stalls. Backups are only
// ever appended, so a rail means the same NIC in all communicators of the process that follow the same settings.
//
// On a host with RDMA, and without THESEUS_NICS, there is one rail for each RDMA port. A port whose network interface
// is not among the chosen ones shares the first of those, for the case that a peer has only TCP.
#pragma once

#include <string>
#include <vector>

#include "base/result.h"
#include "bootstrap/interfaces.h"
#include "drivers/verbs/port.h"
#include "transport/peer.h"

namespace theseus {

struct ProcessNic {
  Nic nic;
  NicId id = 0;
  Address listener;
  bool backup = false;
  verbs::Port* port = nullptr;  // null: RDMA is not used, or the NIC has none
  Attachment::Origin origin = Attachment::Origin::Found;
};

// The id of the NIC with this address on this host. `repeat` counts earlier rails of the process with the same address.
NicId nic_id(const std::string& host_identity, const Address& address, int repeat = 0);

// Listens on each of them. From any thread. `gloo_names`: see local_nics().
Result<std::vector<ProcessNic>> process_nics(const std::string& gloo_names = "");
// Fills in `rails`, `nics`, `attachments`, `backups` and `rdma`. Fails if THESEUS_NET=verbs cannot be met.
Status describe_nics(Peer& self);

// After that: marks the ports near the GPU with this PCI address (near_nics.h), unless the settings rule that out.
void describe_near_nics(Peer& self, const std::string& gpu);

// Fails if some rank has THESEUS_NET=verbs and another cannot follow. Warns if only some ranks have RDMA.
Status check_rdma(const std::vector<Peer>& peers, int rank);

// Whether some rank should take more backups. Equal on all ranks that have the same `peers`.
bool lacks_backups(const std::vector<Peer>& peers);
// Takes the NICs of the other ranks on the host of `rank` as backups of this process.
void adopt_backups(const std::vector<Peer>& peers, int rank);

}  // namespace theseus
