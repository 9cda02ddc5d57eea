// The memory that NCCL has registered for one direction of one communicator.
//
// It has a protection domain of its own on each port. So a peer can write only into the receive buffers and tables of
// offers of a communicator that it belongs to. Connections share the registration of a buffer that they share.
#pragma once

#include <array>
#include <map>
#include <memory>
#include <mutex>
#include <tuple>
#include <vector>

#include "drivers/verbs/queues.h"
#include "net_plugin/detours.h"
#include "net_plugin/end.h"

namespace theseus::nccl_net {

// The NICs of one end of a connection.
struct EndPorts {
  // The first `own_count` are those that NCCL has chosen.
  static EndPorts of(std::vector<const verbs::Port*> by_path, size_t own_count);

  std::vector<const verbs::Port*> by_path;
  PathSet own = 1;
  PathSet near = 1;      // no further from the GPU than those
  PathSet stand_in = 0;  // the nearest of the others, unless the user keeps it from the GPU (staging.h)
};

// Whether a GPU may poll host memory under LL128. Only NVIDIA's Arm processors have the link for that.
bool may_use_ll128_over_c2c();

// A buffer as one connection sees it.
struct Region {
  std::array<uint32_t, kMaxPaths> keys = {};  // the sender's local ones, or the receiver's remote ones
  PathSet registered = 0;                     // the paths that have one
  PathSet direct = 0;                         // those whose lanes may access it
  PathSet staged = 0;                         // those whose lanes go through pinned memory
  bool on_gpu = false;
  std::vector<std::shared_ptr<verbs::Registration>> registrations;
};

// Thread-safe.
class Registry {
 public:
  explicit Registry(bool receives) : receives_(receives) {}

  Result<verbs::Domain> domain(const verbs::Port& port);
  // With each port that may come to access it. Only the own ones must succeed, while they are up.
  Result<std::unique_ptr<Region>> add(const Memory& memory, const EndPorts& ports);

 private:
  bool needs_near_nic(const Memory& memory) const { return memory.on_gpu || (receives_ && may_use_ll128_over_c2c()); }
  Result<std::shared_ptr<verbs::Registration>> registration(const Memory& memory, const verbs::Port& port);

  const bool receives_;
  std::mutex mutex_;
  std::map<const verbs::Port*, verbs::Domain> domains_;
  std::map<std::tuple<const verbs::Port*, void*, size_t>, std::weak_ptr<verbs::Registration>> known_;
  size_t prune_at_ = 0;
};

}  // namespace theseus::nccl_net
