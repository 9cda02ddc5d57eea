// NVRTC's interface over the emulator's compiler. It lies in the driver's library, which THESEUS_NVRTC then names.
#include <fcntl.h>
#include <sys/file.h>

#include <cstring>
#include <filesystem>
#include <fstream>
#include <string>

#include "engines/cuda/execution/cuda_kernels.h"
#include "gpu_machine/driver/state.h"

namespace gpu_machine {
namespace {

using theseus::cuda::KernelImage;
using theseus::cuda::KernelSource;

// All ranks ask for a kernel at once, and one compilation is enough. Without the folder there is no lock.
theseus::Fd locked(const std::string& folder) {
  std::error_code ignored;
  std::filesystem::create_directories(folder, ignored);
  theseus::Fd lock(open(folder.c_str(), O_RDONLY | O_CLOEXEC));
  if (lock) flock(lock.get(), LOCK_EX);
  return lock;
}

KernelSource with_replaced_headers(KernelSource source) {
  const char* const folder = std::getenv("FAKE_HEADERS");
  if (folder == nullptr) return source;
  for (auto& [name, text] : source.headers) {
    if (std::ifstream file(std::filesystem::path(folder) / name); file)
      text.assign(std::istreambuf_iterator<char>(file), {});
  }
  return source;
}

// Shares the emulator's cache for the kernels that every job needs, each of which takes seconds.
Result<KernelImage> compile(const KernelSource& source) {
  using namespace theseus;
  using namespace theseus::cuda;
  KernelCompiler& compiler = **gpus().compiler();
  const DeviceInfo device = *gpus().device_info(0);
  for (const KernelText& text : {interpreter_text(), division_text(), transfer_text()}) {
    if (text.text != source.text) continue;
    const KernelFiles files = KernelFiles::of_settings();
    const std::string key = key_of(text, compiler.identity(device));
    const Fd lock = locked(files.folder());
    if (const auto known = files.load(key)) return KernelImage(known->begin(), known->end());
    Result<KernelImage> image = compiler.compile(with_replaced_headers(source_of(text)), device);
    if (image.ok()) (void)files.store(key, std::string(image->begin(), image->end()));
    return image;
  }
  return compiler.compile(with_replaced_headers(source), device);
}

}  // namespace

struct NvrtcProgram {
  KernelSource source;
  std::string image;  // as the driver takes PTX: text with a dot in it
};

extern "C" {

int nvrtcVersion(int* major, int* minor) {
  note("nvrtc");
  set(major, 12);
  return set(minor, 4);
}
const char* nvrtcGetErrorString(int /*error*/) { return "a fake NVRTC's error"; }
int nvrtcGetNumSupportedArchs(int* count) { return set(count, 1); }
int nvrtcGetSupportedArchs(int* all) { return set(all, 90); }

int nvrtcCreateProgram(NvrtcProgram** out, const char* text, const char* name, int headers, const char** texts,
                       const char** names) {
  *out = new NvrtcProgram{{name, text, {}, {}}, "."};
  for (int each = 0; each < headers; ++each) (*out)->source.headers.push_back({names[each], texts[each]});
  return kSuccess;
}
int nvrtcDestroyProgram(NvrtcProgram** program) {
  delete *program;
  return kSuccess;
}
int nvrtcCompileProgram(NvrtcProgram* program, int count, const char** options) {
  for (int each = 0; each < count; ++each) {
    if (std::string_view(options[each]).starts_with("-D")) program->source.options.emplace_back(options[each]);
  }
  KernelImage image;
  CUDA_TRY(give(compile(program->source), &image));
  for (const uint8_t byte : image) {
    program->image.append({static_cast<char>('a' + (byte >> 4)), static_cast<char>('a' + (byte & 15))});
  }
  return kSuccess;
}

int nvrtcGetProgramLogSize(NvrtcProgram* /*program*/, size_t* bytes) { return set(bytes, 0); }
int nvrtcGetProgramLog(NvrtcProgram* /*program*/, char* /*out*/) { return kSuccess; }
int nvrtcGetCUBINSize(NvrtcProgram* program, size_t* bytes) { return set(bytes, program->image.size() + 1); }
int nvrtcGetCUBIN(NvrtcProgram* program, char* out) {
  std::memcpy(out, program->image.c_str(), program->image.size() + 1);
  return kSuccess;
}
int nvrtcGetPTXSize(NvrtcProgram* program, size_t* bytes) { return nvrtcGetCUBINSize(program, bytes); }
int nvrtcGetPTX(NvrtcProgram* program, char* out) { return nvrtcGetCUBIN(program, out); }

}  // extern "C"

}  // namespace gpu_machine
