// The steps of a communicator's join that THESEUS_DEVICE=auto adds: the ranks choose their GPU library, and try whether
// it starts. What does not start never fails the join, since the program may only ever pass host memory.
#pragma once

#include <memory>

#include "engines/nccl/library_choice.h"
#include "engines/nccl/nccl_join.h"
#include "ranks/rank_control.h"

namespace theseus {

// Whether this process has another rank of the team, which the calling thread may drive too.
bool shares_process(const Team& team);

// Gives the team its library, and says so. Afterwards `peers` describe GPUs only if this library's kernels run.
void apply_choice(const LibraryChoice& choice, Team& team, std::vector<Peer>& peers);

class GpuJoin {
 public:
  // `peers`: those of the team, or for a single rank its own record. `derived`: what the real NCCL has made of the
  // parent's communicator, or null. `need`: as in choose_library().
  GpuJoin(Team& team, std::vector<Peer>& peers, std::unique_ptr<RealComm> derived, const std::string& need);

  // Collective, once the control plane is connected. Applies the choice, and returns the real NCCL's communicator, or
  // null.
  Result<std::unique_ptr<RealComm>> start(RankControl& control, const NcclJoin& join, const Deadline& deadline);

 private:
  // If one of the libraries has failed to start on any rank, all do without it. `other` is the one that remains where
  // both were chosen.
  Status note_start(RankControl& control, const Status& outcome, GpuLibrary other);

  Team& team_;
  std::vector<Peer>& peers_;
  LibraryChoice choice_;
  std::unique_ptr<RealComm> real_;
};

}  // namespace theseus
