// Under stock NCCL, does for a communicator what this library's own do at their start: its ranks learn each other's
// hosts and NICs, and introduce their agents (hot_swap/membership.h).
//
// NCCL gives a profiler no way to reach its peers. So one process on the job's root host serves a rendezvous for every
// communicator, whose hash is the secret. It runs in the background, and a failure is only a warning.
#pragma once

#include <atomic>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "hot_swap/agreement_links.h"
#include "hot_swap/connected_hosts.h"
#include "hot_swap/membership.h"
#include "profiler/watched.h"
#include "ranks/known_hosts.h"

namespace theseus::profiler {

// "host:port": THESEUS_PROFILER_ROOT, or else MASTER_ADDR and a port that follows from MASTER_PORT. Empty: unknown.
std::string meeting_place();

class Meeting : public std::enable_shared_from_this<Meeting> {
 public:
  static std::shared_ptr<Meeting> start(const Identity& identity);
  explicit Meeting(Identity identity) : identity_(std::move(identity)) {}
  // On the watch thread.
  void stop();
  // Empty until the ranks have met.
  HostsByRank hosts() const;

 private:
  Status run();
  Result<std::vector<Peer>> exchange(const Peer& own, const std::vector<Address>& root, CommId& id);
  Status introduce(const CommId& id, int rank, const std::vector<Peer>& peers);

  const Identity identity_;
  std::atomic<bool> stopped_{false};
  mutable std::mutex mutex_;  // guards hosts_
  HostsByRank hosts_;
  // The watch thread's own.
  std::unique_ptr<AgreementLinks> links_;
  std::shared_ptr<Membership> membership_;
  std::shared_ptr<ConnectedHosts> connected_;
};

}  // namespace theseus::profiler
