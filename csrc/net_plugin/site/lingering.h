// Ends that NCCL has closed while their lanes still had requests.
//
// The interface cannot cancel a request. If a connection closes with one, the plugin for EFA also ends others of that
// device. So such an end lingers, and NCCL's calls for other connections drive it until its requests have completed.
// Requests that never do, as on a dead device, are cancelled once the process has no connection of NCCL's left.
#pragma once

#include <functional>
#include <memory>

#include "schedule/topology.h"

namespace theseus::nccl_net::site {

class Lingering {
 public:
  virtual ~Lingering() = default;
  // Closes the links that have no request left, or all. True once none is open.
  virtual bool settle(bool cancels) = 0;
  // That of the site's plugin.
  virtual void* context() const = 0;
};

// All of these are thread-safe, and their caller holds no lock of an end.
void linger(std::shared_ptr<Lingering> end);
// In each of NCCL's calls that may wait.
void advance_lingering();
// After NCCL has closed an end.
void settle_lingering();
// Calls `finalize` as soon as no lingering end has this context.
void finalize_after_lingering(void* context, std::function<void()> finalize);

// Counts one of NCCL's own connections.
class ConnectionOfNccl {
 public:
  ConnectionOfNccl();
  ~ConnectionOfNccl();
  ConnectionOfNccl(const ConnectionOfNccl&) = delete;
  ConnectionOfNccl& operator=(const ConnectionOfNccl&) = delete;
};

// A pair of NICs between which a link lingers. No further one is opened there, so they cannot pile up on a dead path.
class BlockedPath {
 public:
  BlockedPath(NicId from, NicId to);
  ~BlockedPath();
  BlockedPath(const BlockedPath&) = delete;
  BlockedPath& operator=(const BlockedPath&) = delete;

  static bool exists(NicId from, NicId to);

 private:
  const std::pair<NicId, NicId> nics_;
};

}  // namespace theseus::nccl_net::site
