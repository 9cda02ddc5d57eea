// Under THESEUS_DEVICE=auto, on a machine with an NVIDIA driver, each call goes where its buffers are.
//
// A communicator has one executor, so a *companion* communicator with the same ranks serves the other kind of memory.
// One whose kernels run on GPUs joins its host companion at once. One that began on host memory joins a GPU companion
// at the first call with GPU memory, which all ranks must therefore make. The real NCCL needs no executor, and so no
// companion.
#pragma once

#include "runtime/communicator.h"

namespace theseus {

struct Destination {
  Communicator::Impl* impl = nullptr;  // the communicator or its companion
  bool on_gpu = false;
  bool empty = false;  // the call moves nothing, and is only checked
};

// For a communicator that follows its buffers. Never under its lock.
Result<Destination> destination_of(Communicator::Impl& impl, const CollectiveCall& call);
Result<Destination> destination_of(Communicator::Impl& impl, const PointToPointCall& call);
Result<Destination> destination_of(Communicator::Impl& impl, const AllToAllVCall& call);

}  // namespace theseus
