// How the ranks of a communicator create the real NCCL's.
#pragma once

#include <functional>
#include <memory>

#include "engines/nccl/real_comm.h"
#include "ranks/rank_control.h"

namespace theseus {

// Collective, as is the next. The error of the first rank whose `own` is one, and that rank's number in its message.
Status first_failure(RankControl& control, const Status& own, const Deadline& deadline);

struct NcclJoin {
  const Team& team;
  RealComm::Place place;
  // Completes the place once it has its network.
  std::function<RealComm::Place(RealComm::Place)> add_class;
};

// All ranks get a communicator, or none does; only an exchange that fails also fails this library's. `derived`: what
// NCCL has made of the parent's, or null. Sets `unavailable` if a rank has no NCCL, or another version of it.
Result<std::unique_ptr<RealComm>> join_real_nccl(RankControl& control, const NcclJoin& join,
                                                 std::unique_ptr<RealComm> derived, const Deadline& deadline,
                                                 bool& unavailable);
// For a communicator that lacks_gin(): gives it its second one, on all ranks or on none.
Status join_for_gin(RankControl& control, const NcclJoin& join, RealComm& comm, const Deadline& deadline);

}  // namespace theseus
