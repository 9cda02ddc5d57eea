// The real driver: libcuda.so.1, found and loaded at run time.
#pragma once

#include <memory>
#include <string>

#include "drivers/cuda/api.h"

namespace theseus::cuda {

// UnhandledCudaError, with the way out, for: no driver, a driver that is too old, no device.
Result<std::unique_ptr<Driver>> open_real_driver(const std::string& library = "libcuda.so.1");

// The GPUs of a program that has loaded CUDA itself by now. Loads and initialises nothing, which would keep the
// children of a fork from using CUDA.
class ProgramsGpus {
 public:
  ProgramsGpus();
  // Whether a pointer leads into their memory, where the processor cannot follow it.
  bool hold(const void* pointer) const { return attributes_ != nullptr && ask(pointer); }

 private:
  bool ask(const void* pointer) const;

  void* attributes_ = nullptr;  // cuPointerGetAttributes
};

}  // namespace theseus::cuda
