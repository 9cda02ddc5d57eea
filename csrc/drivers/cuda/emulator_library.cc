#include "drivers/cuda/emulator_library.h"

#include <dlfcn.h>

#include <string>

#include "drivers/nccl/net_plugin.h"

// A test program links the layers statically, and has the emulator in it: the library would bring second copies of
// them.
#pragma weak theseusEmulatorLibrary

namespace theseus::cuda {

Result<const EmulatorLibrary*> emulator_library() {
  if (&theseusEmulatorLibrary != nullptr) return theseusEmulatorLibrary();
  void* const library = dlopen(nccl::beside_library("libtheseus-cuda-emu.so").c_str(), RTLD_NOW | RTLD_LOCAL);
  void* const entry = library != nullptr ? dlsym(library, "theseusEmulatorLibrary") : nullptr;
  if (entry == nullptr) {
    return Status(
        Code::UnhandledCudaError,
        std::string("THESEUS_DEVICE=cuda-emu needs the emulator's library in the folder of libtheseus.so.0 (") +
            dlerror() + "); copy it there, or install Theseus again");
  }
  return reinterpret_cast<decltype(&theseusEmulatorLibrary)>(entry)();
}

}  // namespace theseus::cuda
