// Up to release 2.30, NCCL's proxy thread follows the time stamps of its kernels, which is safe only for eager
// collectives. With stamps, a group of transfers can end in an internal error, a send to oneself gives later calls the
// stamps of earlier ones, and a graph can leave the proxy waiting for ever. NCCL tells its profiler of such a call
// after it has decided on the stamps, so this library, which makes the call, tells the profiler before.
#pragma once

#include "drivers/nccl/calls.h"

namespace theseus::nccl {

constexpr bool stamps_need_guard(int release) { return release >= 22700 && release < 23100; }

// For the profiler, which stays loaded. `end` turns the stamps off for good, and is thread-safe.
void guard_stamps(void (*end)());

// Whether end_stamps() must come before a call that is captured, or that runs as transfers.
bool guards_stamps();
void end_stamps();

constexpr bool runs_as_transfers(Collective collective) {
  return collective == Collective::SendRecv || collective == Collective::AllToAll || collective == Collective::Gather ||
         collective == Collective::Scatter;
}

}  // namespace theseus::nccl
