// Which memory THESEUS_DEVICE selects.
#pragma once

#include "drivers/cuda/api.h"

namespace theseus {

// The driver for cuda and cuda-emu, and for auto once the program uses CUDA. Otherwise null.
Result<cuda::Driver*> device_driver();
// The same for cuda and cuda-emu alone, under which all calls of a communicator without `host_memory` are on a GPU.
Result<cuda::Driver*> required_driver(bool host_memory = false);
// The driver whose GPU gets the memory of ncclMemAlloc: under auto, only where the calling thread has chosen a GPU.
Result<cuda::Driver*> allocating_driver();

// Whether calls go where their buffers are (runtime/routing.h): under auto, on a machine with an NVIDIA driver.
bool follows_buffers();

}  // namespace theseus
