// What the ranks exchange before they create a communicator of the real NCCL.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/result.h"

namespace theseus {

struct NcclOffer {
  Status status;         // why the rank has no NCCL
  int32_t version = 0;   // its code
  bool derived = false;  // the rank has a communicator already, which NCCL has derived from the parent's
  std::string id = {};   // only rank 0's is used
};

std::string encode(const NcclOffer& offer);

// Rank 0's offer, which is `derived` only if all are. All need the same version: different ones do not interoperate.
Result<NcclOffer> agreed_offer(const std::vector<std::string>& offers);

// A Status of one rank for the others. Bytes that are none give an InternalError.
std::string encode_outcome(const Status& status);
Status decode_outcome(const std::string& bytes);

}  // namespace theseus
