// The devices that NCCL sees: one for each NIC of the process.
#pragma once

#include <string>
#include <vector>

#include "bootstrap/process_server.h"
#include "transport/peer.h"

namespace theseus::nccl_net {

struct Device {
  int rail = 0;
  std::string name;
  std::string pci_path;  // empty for a software device
  uint64_t guid = 0;     // equal for the ports of one card
  int port = 0;
  int megabits = 0;
  int memory_kinds = 0;
};

struct Process {
  // Finds the NICs at the first call, and begins to follow the job's LEVELLER level. From any thread.
  static const Result<Process>& get();

  bool uses_rdma() const { return self.rdma.usable; }

  ProcessServer* server = nullptr;
  Peer self;
  std::vector<Device> devices;
};

}  // namespace theseus::nccl_net
