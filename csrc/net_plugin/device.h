// The one device that NCCL sees. All rails of the process are behind it.
#pragma once

#include <string>

#include "bootstrap/process_server.h"
#include "transport/peer.h"

namespace theseus::nccl_net {

struct Device {
  // Finds the NICs at the first call, and begins to follow the job's LEVELLER level. From any thread.
  static const Result<Device>& get();

  ProcessServer* server = nullptr;
  Peer self;
  std::string name;  // "mlx5_0+mlx5_1"
  int megabits = 0;  // of all rails together
};

}  // namespace theseus::nccl_net
