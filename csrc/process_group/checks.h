// Which calls of a group are well formed.
#pragma once

#include "base/result.h"
#include "process_group/group.h"

namespace theseus::pg {

// The function of torch.distributed that makes such calls: "all_reduce".
const char* name_of(Operation operation);

// InvalidArgument that names what does not fit: numbers, sizes and types of tensors, the peer, the tag, the splits.
Status check(const Call& call, int rank, int size);

}  // namespace theseus::pg
