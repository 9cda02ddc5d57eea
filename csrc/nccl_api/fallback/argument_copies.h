// NCCL copies what these calls point to before it returns, so a caller may reuse that memory inside a group. Here the
// real NCCL gets the calls only at the group's end.
#pragma once

#include <memory>

#include "nccl_api/include/nccl.h"
#include "nccl_api/include/nccl_device.h"

namespace theseus::nccl_api {

// Points the arguments to copies, and returns their owner. These two are for ncclWaitSignal and ncclDevCommCreate.
std::shared_ptr<void> copy_arguments(int& count, ncclWaitSignalDesc_t*& signals, ncclComm_t&, cudaStream_t&);
std::shared_ptr<void> copy_arguments(ncclComm_t&, const ncclDevCommRequirements_t*& requirements, ncclDevComm_t*&);
template <class... Arguments>
std::shared_ptr<void> copy_arguments(Arguments&...) {
  return nullptr;
}

}  // namespace theseus::nccl_api
