// The emulator of CUDA (emu/) is a library of its own, which only a process with THESEUS_DEVICE=cuda-emu loads.
#pragma once

#include <memory>

#include "base/result.h"
#include "drivers/cuda/api.h"

namespace theseus::cuda {

class EmuGraph;

// What the library offers beside the functions of a Driver. Each `emulator` must come from create().
class EmulatorLibrary {
 public:
  // With the settings THESEUS_EMU_*.
  virtual std::unique_ptr<Driver> create() const = 0;
  // CUDA graphs, as emu/emu.h describes them.
  virtual Status begin_capture(Driver& emulator, int device, Stream stream) const = 0;
  virtual Result<std::shared_ptr<EmuGraph>> end_capture(Driver& emulator, int device, Stream stream) const = 0;
  virtual Status replay(Driver& emulator, int device, const std::shared_ptr<EmuGraph>& graph, Stream stream) const = 0;

 protected:
  ~EmulatorLibrary() = default;
};

// Loads the library from the folder of libtheseus.so.0. It is never unloaded.
Result<const EmulatorLibrary*> emulator_library();

}  // namespace theseus::cuda

// The library's entry.
extern "C" const theseus::cuda::EmulatorLibrary* theseusEmulatorLibrary();
