// What the creator of a communicator says about it.
#pragma once

#include <cstdint>
#include <memory>
#include <string>

#include "base/env.h"

namespace theseus {

// Under THESEUS_DEVICE=auto: when a communicator gets ready for GPU memory (runtime/routing.h).
enum class GpuUse : uint8_t {
  AtFirstBuffer,
  IfInUse,  // when it joins, if the programs of all ranks have initialised CUDA
  Named,    // when it joins, if all ranks have the GPU that they name
  Found,    // now: a call has passed memory of this GPU
};

struct CommConfig {
  bool blocking = true;  // false: init and calls return InProgress; poll in_progress() and async_error()
  std::string name;      // ncclConfig_t::commName, torch's "default_pg:0"
  int traffic_class = -1;
  bool split_share = false;
  bool shrink_share = false;
  int device = -1;           // this rank's GPU, where buffers are on GPUs; -1: the calling thread's
  bool host_memory = false;  // true: buffers are host memory despite THESEUS_DEVICE; children inherit it
  double init_timeout = 0;   // seconds that init, split or shrink waits for the other ranks; <= 0: THESEUS_INIT_TIMEOUT
  bool side_links = false;   // also make the links of runtime/side_links.h; the same on all ranks
  int min_blocks = 0;        // ncclConfig_t::minCTAs; 0: not set
  int max_blocks = 0;        // ncclConfig_t::maxCTAs; 0: not set
  GpuUse gpu_use = GpuUse::AtFirstBuffer;
  bool needs_kernels = false;               // for a loaded or published schedule
  std::shared_ptr<const void> nccl_config;  // the caller's ncclConfig_t, for the real NCCL; may be null
  bool forwards = false;                    // THESEUS_FALLBACK and THESEUS_NET=nccl apply to it, as in the C API
  int caller_device = -1;                   // on host memory: the GPU of forwarded calls; -1: none is chosen
  // Above 0: silence alone fails nothing, so a paused rank is waited for until a call times out. Waits for a peer that
  // no call's timeout ends take this many seconds, instead of THESEUS_HEARTBEAT_TIMEOUT.
  double patience = 0;
  std::string gloo_names = {};  // GLOO_SOCKET_IFNAME, where that applies (bootstrap/interfaces.h)
  // Not empty: it replaces this process's last communicator of the same lineage (hot_swap/succession.h). Not inherited.
  std::string lineage = {};
  bool is_torch_group = false;
  CommSettings settings = {};  // filled in when the communicator is made
};

}  // namespace theseus
