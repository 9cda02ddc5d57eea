// Monitors the peers that a rank waits for directly, once some rank has left or a connection has failed.
//
// The hub of the control plane ends with rank 0's process, but the remaining ranks must still learn of each other's
// departures. So a waiting rank connects to the peers that it waits for (Departures::probe). A peer answers with its
// position, sends heartbeats, and sends its departure when it leaves. No pid is involved, and no connection exists
// while all is well.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "bootstrap/address.h"
#include "bootstrap/control/control_plane.h"
#include "bootstrap/control/departures.h"
#include "transport/peer.h"

namespace theseus {

// All addresses at which `own` may reach the ProcessServer of `peer`, the preferred ones first.
std::vector<Address> listeners_of(const Peer& own, const Peer& peer);

class PeerMonitor {
 public:
  // Serves peers that monitor this rank, and runs the probes of the control plane's departures. `next_request`: the
  // first collective that this rank has not begun. The arguments outlive the monitor.
  static Result<std::unique_ptr<PeerMonitor>> open(const CommId& communicator, int rank, const std::vector<Peer>& peers,
                                                   const ControlPlane& control_plane,
                                                   const std::atomic<uint64_t>& next_request);
  ~PeerMonitor();
  PeerMonitor(const PeerMonitor&) = delete;
  PeerMonitor& operator=(const PeerMonitor&) = delete;

  // Tells the peers that monitor this rank, now or later, and stops monitoring. The first call counts. From any thread.
  void leave(const Departure& departure);
  // See ControlPlane::announce_exit. On the watch thread.
  void announce_exit(const Departure& departure);

 private:
  struct State;
  explicit PeerMonitor(std::shared_ptr<State> state) : state_(std::move(state)) {}
  std::shared_ptr<State> state_;
};

}  // namespace theseus
