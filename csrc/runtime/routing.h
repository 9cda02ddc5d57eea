// Finds out where the buffers of a call are, for a communicator that follows them (EngineSet::follows_buffers).
#pragma once

#include "runtime/communicator.h"

namespace theseus {

struct Destination {
  bool on_gpu = false;
  bool empty = false;  // the call moves nothing, and is only checked
};

// Never under the communicator's lock.
Result<Destination> destination_of(Communicator::Impl& impl, const CollectiveCall& call);
Result<Destination> destination_of(Communicator::Impl& impl, const PointToPointCall& call);
Result<Destination> destination_of(Communicator::Impl& impl, const AllToAllVCall& call);

}  // namespace theseus
