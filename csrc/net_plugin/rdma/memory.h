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
  PathSet near = 1;  // no further from the GPU than those
};

// Whether a GPU may poll host memory under LL128. Only NVIDIA's Arm processors have the link for that.
bool may_use_ll128_over_c2c();

// A buffer as one connection sees it.
struct Region {
  std::array<uint32_t, kMaxPaths> keys = {};  // the sender's local ones, or the receiver's remote ones
  PathSet direct = 0;                         // the paths that have one
  PathSet staged = 0;                         // those whose lanes go through pinned memory
  PathSet spare = 0;   // those that register it for a detour only, since each registration counts as locked memory
  PathSet spared = 0;  // those of them that have now
  uint32_t id = 0;     // if it has spare paths
  Memory memory;
  std::array<std::shared_ptr<verbs::Registration>, kMaxPaths> registrations;  // by path

  PathSet reach() const { return direct | spared; }
};

// Thread-safe.
class Registry {
 public:
  explicit Registry(bool receives) : receives_(receives) {}

  Result<verbs::Domain> domain(const verbs::Port& port);
  // Only the own ports must succeed, while they are up. `is_brief`: it lasts for one request, and has no spare paths.
  Result<std::unique_ptr<Region>> add(const Memory& memory, const EndPorts& ports, bool is_brief = false);
  Result<std::shared_ptr<verbs::Registration>> registration(const Memory& memory, const verbs::Port& port);

 private:
  bool needs_near_nic(const Memory& memory) const { return memory.on_gpu || (receives_ && may_use_ll128_over_c2c()); }

  const bool receives_;
  std::mutex mutex_;
  std::map<const verbs::Port*, verbs::Domain> domains_;
  std::map<std::tuple<const verbs::Port*, void*, size_t>, std::weak_ptr<verbs::Registration>> known_;
  size_t prune_at_ = 0;
};

}  // namespace theseus::nccl_net
