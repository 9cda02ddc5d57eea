// What the ranks exchange before they create a communicator of the real NCCL.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/result.h"
#include "nccl_api/include/nccl.h"

namespace theseus::nccl_api {

// The version code of a rank's NCCL, or in `status` why the rank has none. Only rank 0's id is used.
std::string encode_offer(const Status& status, int32_t version, const ncclUniqueId& id);

// The id that all ranks join, from their offers by rank. All need the same version: different ones do not interoperate.
Result<ncclUniqueId> agreed_id(const std::vector<std::string>& offers);

}  // namespace theseus::nccl_api
