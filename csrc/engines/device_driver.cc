#include "engines/device_driver.h"

#include "base/env.h"
#include "drivers/cuda/real/program_gpus.h"

namespace theseus {

bool follows_buffers() { return settings::device() == "auto" && cuda::ProgramsGpus::get().has_driver(); }

Result<cuda::Driver*> required_driver(bool host_memory) {
  const std::string kind = host_memory ? "host" : settings::device();
  if (kind != "cuda" && kind != "cuda-emu") return static_cast<cuda::Driver*>(nullptr);
  return cuda::driver();
}

Result<cuda::Driver*> device_driver() {
  return follows_buffers() && cuda::ProgramsGpus::get().in_use() ? cuda::driver() : required_driver();
}

Result<cuda::Driver*> allocating_driver() {
  return follows_buffers() && cuda::ProgramsGpus::get().current_device() >= 0 ? cuda::driver() : required_driver();
}

}  // namespace theseus
