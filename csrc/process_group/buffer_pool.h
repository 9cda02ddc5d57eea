// Memory for torch's communication buffers, such as DDP's buckets: the ranks of a host work on it directly, and NICs
// read and write it. Mapping and registering it is costly, so a buffer that is asked for again and again is kept.
// Thread-safe.
#pragma once

#include <cstddef>
#include <memory>

namespace theseus::pg {

// Returns to the pool with its last owner. Null if there is no such memory.
std::shared_ptr<void> pooled_buffer(size_t bytes);

}  // namespace theseus::pg
