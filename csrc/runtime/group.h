// Groups: calls of one thread that run together at the outermost group_end(). Private to csrc/runtime.
#pragma once

#include "ranks/calls/arguments.h"
#include "ranks/joins.h"
#include "runtime/communicator.h"

namespace theseus {

// These add to this thread's group, which must be open. A call that cannot be grouped is a group_error().
Status group_add(Communicator::Impl& impl, const CheckedCollective& call);
Status group_add(Communicator::Impl& impl, const PointToPointCall& call);
Status group_add(Communicator::Impl& impl, const CheckedAllToAllV& call);
Status group_add(Communicator::Impl& impl, BarrierCall call);
void group_add(Join join);
// For work that runs in the background already: the group then ends as InProgress.
void group_add_detached();
// A checked send or receive of nothing, for a communicator on GPUs: see GroupMember::empty.
void group_add_empty(Communicator::Impl& impl, PointToPointCall call);

}  // namespace theseus
