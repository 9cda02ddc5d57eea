// The parameter of the emulator's kernel in ptx_kernel.cc, whose only thread runs a TB of PTX.
#pragma once

#include "ptx/block.h"

namespace gpu_machine {

struct PtxKernelParameters {
  const ptx::Launch* launch;
};

}  // namespace gpu_machine
