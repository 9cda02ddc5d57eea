// Which driver this process has.
#include <memory>
#include <string>

#include "base/env.h"
#include "base/log.h"
#include "base/os/fork.h"
#include "drivers/cuda/emulator_library.h"
#include "drivers/cuda/real/real.h"

namespace theseus::cuda {
namespace {

// Never destroyed: streams and kernels may run until the process ends.
Result<Driver*> choose() {
  const std::string device = settings::device();
  if (device == "host") return static_cast<Driver*>(nullptr);
  if (device == "cuda-emu") {
    const Result<const EmulatorLibrary*> library = emulator_library();
    if (!library) return library.status();
    return (*library)->create().release();
  }
  Result<std::unique_ptr<Driver>> real = open_real_driver();
  if (real) return real->release();
  if (device == "cuda") return real.status();
  THESEUS_INFO(kLogInit, "buffers are host memory: %s", real.status().message().c_str());
  return static_cast<Driver*>(nullptr);
}

}  // namespace

Result<Driver*> driver() {
  THESEUS_TRY(check_not_forked());
  static const Result<Driver*> chosen = choose();
  return chosen;
}

}  // namespace theseus::cuda
