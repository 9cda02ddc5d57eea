// The records through which a job's processes on one host share what they measure (detours.h).
#pragma once

#include "net_plugin/detours.h"
#include "schedule/topology.h"

namespace theseus::nccl_net {

// Of the path from a NIC of this host to one of a peer. They last as long as the process. Thread-safe. The first call
// may wait for another process, and must not be on the watch thread.
PathRecords records_of(NicId own, NicId peer);
// Of the NICs that a process of the job has asked for.
std::vector<NicRecord*> nic_records();

}  // namespace theseus::nccl_net
