// Shared by the functions that make communicators.
#pragma once

#include "nccl_api/include/nccl.h"
#include "runtime/communicator.h"

namespace theseus::nccl_api {

// Returns a new communicator to the caller in *out (NULL on failure). The result is ncclInProgress while a non-blocking
// one joins.
ncclResult_t return_handle(const char* function, const Result<Communicator*>& made, int device, ncclComm_t* out);

UniqueId from_nccl(const ncclUniqueId& id);
ncclUniqueId to_nccl(const UniqueId& id);

}  // namespace theseus::nccl_api
