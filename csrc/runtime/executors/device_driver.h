// Which memory THESEUS_DEVICE selects.
#pragma once

#include "drivers/cuda/api.h"

namespace theseus {

// The driver for cuda or cuda-emu. Null for host and for auto, which means the host in this release, and where a
// communicator asks for `host_memory`.
Result<cuda::Driver*> device_driver(bool host_memory = false);

}  // namespace theseus
