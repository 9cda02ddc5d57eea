// Sets up a communicator's state on its GPU, together with the other ranks.
#pragma once

#include <memory>

#include "engines/comm_parts.h"
#include "engines/cuda/execution/cuda_device.h"
#include "transport/gpu/buffer_loans.h"

namespace theseus {

// Collective. Once it has returned, the first call of this rank needs nothing from the other ranks of its host.
Result<std::unique_ptr<CudaDevice>> open_device(const CommParts& parts, cuda::Driver& driver, int ordinal,
                                                const Deadline& deadline);

// Null unless the host has other ranks, and this rank's GPU reaches those of all.
Result<std::unique_ptr<BufferLoans>> open_loans(const Team& team, const CudaDevice& device);

}  // namespace theseus
