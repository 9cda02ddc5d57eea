// Coflow types by the name of a communicator (ncclConfig_t::commName). PyTorch's NCCL backends create a group's
// communicators at first use, some one for each pair of ranks, and do not give out their handles.
#pragma once

#include <atomic>
#include <memory>
#include <string>

#include "priority/coflow.h"

namespace theseus {

// Sets the type of this process's communicators with that name, also of those that are created later. It ends with the
// last of them, because PyTorch uses its names again.
void bind_coflow_by_name(const std::string& name, CoflowType type);

// For a communicator to hold while it lives. Null if it has no name.
std::shared_ptr<const std::atomic<CoflowType>> coflow_type_by_name(const std::string& name);

}  // namespace theseus
