// The first step of selection: the calls that run on the real NCCL whatever the policies and the tuner say. The rules
// read only what is equal on all ranks.
#pragma once

#include <cstdint>
#include <string>

#include "ranks/calls/arguments.h"
#include "ranks/team.h"

namespace theseus {

// A set of Collective, as bits.
using Operations = uint32_t;
inline bool contains(Operations operations, Collective collective) {
  return (operations >> static_cast<int>(collective) & 1) != 0;
}

// Those that THESEUS_FALLBACK names. Warns of words that it must ignore.
Operations fallback_operations(const CommSettings& settings);
// Those of a communicator between hosts that has the real NCCL's network (THESEUS_NET).
Operations network_operations(bool is_deterministic);

// Whether some process has several ranks. One thread may then drive them, and cannot wait for all of them at once.
bool has_shared_process(const Team& team);

struct EngineRules {
  GpuLibrary library = GpuLibrary::None;
  Operations forwarded = 0;
  bool follows_buffers = false;     // then only calls on GPU memory are forwarded
  std::string library_reason = {};  // as in Team
  bool is_deterministic = false;

  // An error: the call needs kernels that the communicator does not have.
  Result<bool> needs_nccl(const CheckedCollective& collective) const;
  // Sends and receives are not tuned, and both ends must use one library. So they take the real NCCL if there is one.
  Result<bool> needs_nccl(const PointToPointCall& call) const {
    return (call.on_gpu && has_nccl(library)) || forwards(Collective::SendRecv, call.on_gpu);
  }
  Result<bool> needs_nccl(const CheckedAllToAllV& call) const { return call.on_gpu && has_nccl(library); }

  // A loaded plan needs this library. So does a PreMulSum: NCCL may not reach the place where its scalar is kept.
  static bool can_forward(const CollectiveCall& call) {
    return call.plan == 0 && call.op <= static_cast<int>(RedOp::Avg);
  }
  bool forwards(Collective collective, bool on_gpu) const {
    return contains(forwarded, collective) && (on_gpu || !follows_buffers);
  }
};

}  // namespace theseus
