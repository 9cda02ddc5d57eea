#include "runtime/executors/device_driver.h"

#include "base/env.h"

namespace theseus {

Result<cuda::Driver*> device_driver(bool host_memory) {
  const std::string kind = host_memory ? "host" : settings::device();
  if (kind != "cuda" && kind != "cuda-emu") return static_cast<cuda::Driver*>(nullptr);
  return cuda::driver();
}

}  // namespace theseus
