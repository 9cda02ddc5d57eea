// The Peer record that this process sends to the other ranks at the rendezvous.
#pragma once

#include "ranks/comm_config.h"
#include "transport/peer.h"

namespace theseus {

WantedSettings wanted_settings(const CommConfig& config);

Result<Peer> describe_self(const CommConfig& config);
// Fills in only what concerns the rank's GPU, which needs no network.
Status describe_gpu(const CommConfig& config, Peer& self);
// Under THESEUS_DEVICE=auto: whether the rank offers to work on config.device.
bool offers_gpu(const CommConfig& config);

}  // namespace theseus
