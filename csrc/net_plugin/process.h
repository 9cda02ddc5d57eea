// What all connections of a process share.
#pragma once

#include "bootstrap/process_server.h"
#include "transport/peer.h"

namespace theseus::nccl_net {

struct Process {
  // Finds the NICs at the first call, and begins to follow the job's LEVELLER level. From any thread.
  static const Result<Process>& get();

  bool uses_rdma() const { return self.rdma.usable; }

  ProcessServer* server = nullptr;
  Peer self;
};

}  // namespace theseus::nccl_net
