// The engine for buffers on a GPU: a call launches kernels on the caller's stream and returns.
#pragma once

#include <memory>

#include "drivers/cuda/api.h"
#include "engines/stream_engine.h"

namespace theseus {

// Does the steps of open_cuda_engine() that a running job is likely to fail, on this rank alone: it loads the kernels,
// and tries whether the GPU has room.
Status try_cuda_engine(const Team& team, cuda::Driver& driver, int ordinal);

// Collective. Opens GPU `ordinal`, and takes over the links' connections to other hosts for its proxy.
// `plans` outlives the engine. `budget`: of its resource tree, in bytes.
Result<std::unique_ptr<StreamEngine>> open_cuda_engine(const CommParts& parts, ScheduleSource& plans, size_t budget,
                                                       cuda::Driver& driver, int ordinal, const Deadline& deadline);

}  // namespace theseus
