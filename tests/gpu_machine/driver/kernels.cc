// Modules and launches. A kernel is either one of the emulator's, from nvrtc.cc, or PTX of the real NCCL.
#include <dlfcn.h>
#include <unistd.h>

#include <cstring>
#include <filesystem>
#include <fstream>
#include <iterator>

#include "gpu_machine/driver/state.h"
#include "gpu_machine/ptx_kernel.h"
#include "ptx/program.h"

namespace gpu_machine {
namespace {

using theseus::cuda::KernelImage;
using theseus::cuda::Module;

Table<Function, std::string>& ptx_names() {
  static auto& all = *new Table<Function, std::string>;
  return all;
}
std::atomic<long> launches;

ptx::Program& ptx_program() {
  const char* const folder = std::getenv("FAKE_PTX");
  if (folder == nullptr) ptx::trap("FAKE_PTX does not name the folder with the PTX of NCCL");
  static ptx::Program& program = ptx::Program::of_folder(folder);
  return program;
}

// As with CUDA's lazy loading, the first use on a device waits for that device.
Result<Function> ptx_runner(int device) {
  static auto& loaded = *new Table<int, Function>;
  if (const std::optional<Function> known = loaded.get(device)) return *known;
  Dl_info own{};
  dladdr(reinterpret_cast<void*>(&cuInit), &own);
  std::ifstream file(std::filesystem::canonical(own.dli_fname).replace_filename("libptx_kernel.so"), std::ios::binary);
  const Result<Module> module = gpus().load(device, KernelImage(std::istreambuf_iterator<char>(file), {}));
  if (!module.ok()) return module.status();
  Result<Function> function = gpus().function(device, *module, "run_ptx");
  if (function.ok()) loaded.put(device, *function);
  return function;
}

// `extra` is a list of keys and values, of which the first two are a buffer with all parameters and its size.
std::vector<uint64_t> packed(const ptx::Symbol& kernel, void** parameters, void** extra) {
  std::vector<uint64_t> words(kernel.parameter_bytes / sizeof(uint64_t) + 1);
  auto* const bytes = reinterpret_cast<char*>(words.data());
  if (extra != nullptr) {
    std::memcpy(bytes, extra[1], std::min<size_t>(*static_cast<size_t*>(extra[3]), kernel.parameter_bytes));
    return words;
  }
  for (const ptx::Slot& each : kernel.parameters) std::memcpy(bytes + each.offset, *parameters++, each.bytes);
  return words;
}

void log_launch(const LaunchConfig& config, const std::string& name) {
  static const bool logs = number_from("FAKE_LAUNCH_LOG", 0) != 0;
  if (!logs) return;
  // The net plugin's check has processes of its own, which end before the job's first call between hosts.
  const bool checks = std::string_view(program_invocation_short_name) == "theseus-net-check";
  std::ofstream(machine_file(checks ? "check-launches" : "launches", current()), std::ios::app)
      << name << ' ' << config.grid.x << 'x' << config.block.x << '\n';
}

int launch_ptx(const LaunchConfig& config, const std::string& name, void** parameters, void** extra) {
  ptx::Symbol* const kernel = ptx_program().kernel(name);
  if (kernel == nullptr) return told(Status::argument("there is no PTX of the kernel " + name));
  Function runner = nullptr;
  CUDA_TRY(give(ptx_runner(current()), &runner));
  // Kept for good, because a graph may run it again.
  static auto& kept = *new Table<long, std::shared_ptr<const void>>;
  const auto made = std::make_shared<std::pair<std::vector<uint64_t>, ptx::Launch>>();
  kept.put(++launches, made);
  log_launch(config, name);
  made->first = packed(*kernel, parameters, extra);
  made->second = {&ptx_program(), kernel, made->first.data(), config.grid.x, config.block.x, config.shared_bytes};
  const PtxKernelParameters own{&made->second};
  // One thread for all TBs has the fewest wake-ups. Random delays need a thread for each.
  static const bool delays = number_from("FAKE_DELAYS", 0) != 0;
  const unsigned threads = delays ? config.grid.x : std::min(config.grid.x, 1U);
  CUDA_TRY(told(gpus().launch(current(), {runner, threads, 1, 0, config.stream, &own, sizeof own})));
  gpus().faults().note_grid(config.grid.x);
  return kSuccess;
}

int launch_emulated(const LaunchConfig& config, Function function, void** parameters) {
  static const char* const given = std::getenv("FAKE_KERNELS");
  static const std::string fate = given != nullptr ? given : "0";
  log_launch(config, "theseus");
  if (fate == "skip") return kSuccess;
  if (fate == "hang") {
    CUDA_TRY(cuLaunchHostFunc(config.stream, [](void*) { pause(); }, nullptr));
  } else if (fate != "0") {
    CUDA_TRY(fake_compute(config.stream, number_from("FAKE_KERNELS", 0) * 1'000'000));
  }
  const size_t bytes = reinterpret_cast<const theseus::cuda::EmuFunction*>(function)->parameter_bytes;
  return told(gpus().launch(
      current(), {function, config.grid.x, config.block.x, config.shared_bytes, config.stream, parameters[0], bytes}));
}

}  // namespace

extern "C" {

int fake_ptx_kernel(Function* out, const char* name) {
  *out = reinterpret_cast<Function>(new char);
  ptx_names().put(*out, name);
  return kSuccess;
}

// For tests: how many kernels of NCCL this process has launched, and the TBs of the last kernel of any kind.
long fake_nccl_launches() { return launches; }
int fake_last_grid() { return static_cast<int>(gpus().faults().last_grid()); }

int cuModuleLoadData(Module* out, const char* text) {
  note("module");
  KernelImage image;
  for (++text; *text != 0; text += 2) image.push_back((text[0] - 'a') << 4 | (text[1] - 'a'));
  return give(gpus().load(current(), image), out);
}
int cuModuleUnload(Module module) { return told(gpus().unload(current(), module)); }
int cuModuleGetFunction(Function* out, Module module, const char* name) {
  return give(gpus().function(current(), module, name), out);
}
int cuFuncGetAttribute(int* out, int /*attribute*/, Function function) {
  if (ptx_names().get(function).has_value()) CUDA_TRY(told(ptx_runner(current()).status()));
  return set(out, 0);
}
int cuFuncSetAttribute(Function function, int /*attribute*/, int bytes) {
  return told(gpus().set_dynamic_shared(current(), function, bytes));
}
int cuOccupancyMaxActiveBlocksPerMultiprocessor(int* out, Function function, int block, size_t shared) {
  return give(gpus().occupancy(current(), function, block, shared), out);
}

int cuLaunchKernelEx(const LaunchConfig* config, Function function, void** parameters, void** extra) {
  constexpr int kLaunchCompletionEvent = 12;
  if (config->grid.y * config->grid.z * config->block.y * config->block.z != 1) return kNotSupported;
  for (unsigned each = 0; each < config->attribute_count; ++each) {
    const LaunchAttribute& attribute = config->attributes[each];
    if (attribute.id != kLaunchCompletionEvent) continue;
    CUDA_TRY(cuEventRecordWithFlags(static_cast<Event>(attribute.value[0]), config->stream, 0));
  }
  const std::optional<std::string> name = ptx_names().get(function);
  return name.has_value() ? launch_ptx(*config, *name, parameters, extra)
                          : launch_emulated(*config, function, parameters);
}
int cuLaunchKernel(Function function, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                   unsigned block_y, unsigned block_z, unsigned shared, Stream stream, void** parameters,
                   void** extra) {
  const LaunchConfig config{{grid_x, grid_y, grid_z}, {block_x, block_y, block_z}, shared, stream, nullptr, 0};
  return cuLaunchKernelEx(&config, function, parameters, extra);
}
int cuLaunchCooperativeKernel() { return kInvalidValue; }

}  // extern "C"

}  // namespace gpu_machine
