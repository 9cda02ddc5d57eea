// Makes the host's transfers on a set of links, and weights each send by the health of the NICs at both of its ends.
//
// The health is the newest that this process has read from the job's log. It needs no agreement, since the receiver
// follows the sender. So a communicator that only sends and receives adapts too.
#pragma once

#include "engines/host/execution/transfer.h"
#include "ranks/team.h"

namespace theseus {

class Routes {
 public:
  // `links`: one of the team's two sets; null with one rank, which has no transfers.
  Routes(const Team& team, Links* links) : team_(&team), links_(links) {}

  SendTransfer send(int peer, int channel, const void* data, size_t bytes, const SignatureTag& tag) const;
  RecvTransfer receive(int peer, int channel, void* data, size_t bytes, const SignatureTag& tag) const;

 private:
  TransferRoute route_to(int peer, int channel) const;

  const Team* team_;
  Links* links_;
};

}  // namespace theseus
