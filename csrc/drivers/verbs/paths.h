// The pairs of RDMA ports between which this process has a connected queue pair. LEVELLER ranks a job by them.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "drivers/verbs/selection.h"

namespace theseus::verbs {

// Lists a path while it lives. Thread-safe.
class ListedPath {
 public:
  using Ends = std::pair<Gid, Gid>;  // this process's port, and the peer's

  explicit ListedPath(const Ends& ends);
  ~ListedPath();
  ListedPath(const ListedPath&) = delete;
  ListedPath& operator=(const ListedPath&) = delete;

  // Each path once.
  static std::vector<Ends> all();
  // Changes whenever all() does.
  static uint64_t version();

 private:
  const Ends ends_;
};

}  // namespace theseus::verbs
