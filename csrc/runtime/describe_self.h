// The Peer record that this process sends to the other ranks at the rendezvous.
#pragma once

#include "runtime/communicator.h"
#include "transport/peer.h"

namespace theseus {

Result<Peer> describe_self(const CommConfig& config);

}  // namespace theseus
