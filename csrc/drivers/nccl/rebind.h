// The real NCCL calls some of its own exported functions, such as ncclCommGetAsyncError, through the dynamic linker,
// which finds this library's first. RTLD_DEEPBIND would not help: it counts only for the first loader, and PyTorch
// loads its NCCL by path before anything here runs.
#pragma once

#include "base/result.h"

namespace theseus::nccl {

// The real NCCL's own code for a function that was looked up in it. Under `theseus run`, the lookup finds a stub of the
// entry library.
void* original_of(void* function);

// Points a loaded library's references to its own nccl* functions at its own code, and those to getenv at
// getenv_of_nccl (overrides.h). `handle` is from dlopen.
Status bind_to_itself(void* handle);

}  // namespace theseus::nccl
