// The hosts and NICs that this process has learned of from its communicators. NCCL's profiler interface names only
// ranks, and its sockets only addresses, so the profiler looks them up here. Thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "transport/peer.h"

namespace theseus {

// It lasts as long as the process.
struct KnownHost {
  std::string identity;
  std::string name;
};
using HostsByRank = std::vector<const KnownHost*>;

struct KnownNic {
  const KnownHost* host = nullptr;
  NicId id = 0;
};

HostsByRank note_hosts(std::span<const Peer> peers);
// Also remembers the order of the ranks. Call it for every communicator that may have one of the real NCCL beneath it.
void note_communicator(std::span<const Peer> peers, int rank);
bool knows_communicators();
// Of the communicator with this rank and size that was noted nearest to `time_ns`; empty: there is none.
HostsByRank hosts_of_communicator(int rank, int ranks, uint64_t time_ns);

// Whether NCCL is told to use this library's net plugin, which describes the rails and counts their flows itself.
bool uses_net_plugin();
// A communicator has chosen it, although no setting names it.
void note_net_plugin_in_use();

// The port does not matter.
std::optional<KnownNic> nic_with_address(const Address& address);
// `name`: of an interface or an RDMA port. 0: unknown.
NicId nic_with_name(const KnownHost& host, const std::string& name);

}  // namespace theseus
