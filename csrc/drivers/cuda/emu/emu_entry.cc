// The entry of libtheseus-cuda-emu.so.
#include <memory>

#include "drivers/cuda/emu/emu.h"
#include "drivers/cuda/emulator_library.h"

namespace theseus::cuda {
namespace {

class ThisLibrary final : public EmulatorLibrary {
 public:
  std::unique_ptr<Driver> create() const override {
    return std::make_unique<Emulator>(EmulatorOptions::from_settings());
  }
  Status begin_capture(Driver& emulator, int device, Stream stream) const override {
    return static_cast<Emulator&>(emulator).begin_capture(device, stream);
  }
  Result<std::shared_ptr<EmuGraph>> end_capture(Driver& emulator, int device, Stream stream) const override {
    return static_cast<Emulator&>(emulator).end_capture(device, stream);
  }
  Status replay(Driver& emulator, int device, const std::shared_ptr<EmuGraph>& graph, Stream stream) const override {
    return static_cast<Emulator&>(emulator).replay(device, graph, stream);
  }
};

}  // namespace
}  // namespace theseus::cuda

extern "C" const theseus::cuda::EmulatorLibrary* theseusEmulatorLibrary() {
  static constexpr theseus::cuda::ThisLibrary kLibrary;
  return &kLibrary;
}
