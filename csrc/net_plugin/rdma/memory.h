// The memory that NCCL has registered for one direction of one communicator.
//
// It has a protection domain of its own on each port. So a peer can write only into the receive buffers and tables of
// offers of a communicator that it belongs to. Connections share the registration of a buffer that they share.
#pragma once

#include <array>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <tuple>
#include <vector>

#include "drivers/verbs/queues.h"
#include "net_plugin/end.h"
#include "net_plugin/shares.h"

namespace theseus::nccl_net {

// A buffer as one connection sees it.
struct Region {
  std::array<uint32_t, kMaxPaths> keys = {};  // the sender's local ones, or the receiver's remote ones
  PathSet paths = 0;                          // that have one
  bool on_gpu = false;
  std::vector<std::shared_ptr<verbs::Registration>> registrations;
};

// Thread-safe.
class Registry {
 public:
  explicit Registry(bool receives) : receives_(receives) {}

  Result<verbs::Domain> domain(const verbs::Port& port);
  // On the ports of all paths, since any may have to take over. Only the first must succeed.
  Result<std::unique_ptr<Region>> add(const Memory& memory, std::span<const verbs::Port* const> ports);

 private:
  Result<std::shared_ptr<verbs::Registration>> registration(const Memory& memory, const verbs::Port& port);

  const bool receives_;
  std::mutex mutex_;
  std::map<const verbs::Port*, verbs::Domain> domains_;
  std::map<std::tuple<const verbs::Port*, void*, size_t>, std::weak_ptr<verbs::Registration>> known_;
  size_t prune_at_ = 0;
};

}  // namespace theseus::nccl_net
