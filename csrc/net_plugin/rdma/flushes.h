// The flushes of one receiver (transport/verbs/flush.h): a read on each NIC that has written since its last one.
#pragma once

#include <array>
#include <memory>
#include <span>

#include "net_plugin/rdma/memory.h"
#include "transport/verbs/flush.h"

namespace theseus::nccl_net {

class Flushes {
 public:
  using Ticket = std::array<uint64_t, kMaxPaths>;  // the reads to wait for

  void note_writes(PathSet paths) { written_ |= paths; }
  // `ports`: by path.
  Ticket begin(const void* data, const Region& region, Registry& registry, std::span<const verbs::Port* const> ports);
  bool is_done(const Ticket& ticket);

 private:
  struct Path {
    std::unique_ptr<verbs::LoopbackReader> reader;
    uint64_t done = 0;
    uint64_t waits_since_ns = 0;
    bool failed = false;
  };

  std::array<Path, kMaxPaths> paths_;
  Ticket begun_ = {};
  PathSet written_ = 0;
};

}  // namespace theseus::nccl_net
