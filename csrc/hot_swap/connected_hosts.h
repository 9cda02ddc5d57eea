// Tells the agent which hosts the living communicators of this process connect it to. From that, the agents find the
// hosts that have left the job (theseus_py/agent/raft/census.py), and record those of other jobs.
#pragma once

#include <map>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "bootstrap/control/departures.h"
#include "transport/peer.h"

namespace theseus {

// The hosts of one communicator. Each counts for as long as this object lives and one of its ranks has not left.
class ConnectedHosts {
 public:
  // `departures` may be null.
  static std::shared_ptr<ConnectedHosts> of_job(std::span<const Peer> peers,
                                                std::shared_ptr<const Departures> departures);
  // For a communicator that links jobs. Null except on the first rank of each, which tells the user too.
  static std::shared_ptr<ConnectedHosts> of_partners(std::span<const Peer> peers, int rank,
                                                     std::shared_ptr<const Departures> departures);

 private:
  class Reporter;
  // No job and the host's identity, or another job and the host's name.
  using Key = std::pair<std::string, std::string>;

  std::map<Key, std::vector<int>> ranks_;
  std::shared_ptr<const Departures> departures_;
};

}  // namespace theseus
