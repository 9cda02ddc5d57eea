// libcuda.so.1 on top of the library's strict emulator: what its files share. README.md has its settings.
#pragma once

#include <cstdio>
#include <map>
#include <mutex>
#include <optional>
#include <string>

#include "drivers/cuda/emu/emu.h"
#include "gpu_machine/cuda.h"
#include "gpu_machine/table.h"

namespace gpu_machine {

using theseus::Result;
using theseus::Status;

inline constexpr int kMostGpus = 32;

// Ends the process if the variable holds anything but a whole number.
uint64_t number_from(const char* variable, uint64_t otherwise);
theseus::cuda::Emulator& gpus();
bool is_initialised();
// The device of the calling thread's context, or -1.
int current();
// Whether NVIDIA's NCCL runs on this machine (FAKE_PTX), and needs more than the strict emulator allows.
bool serves_real_nccl();
// The current device, which the emulator compares with the handle's. For NVIDIA's NCCL it is the handle's own, as in
// CUDA.
int device_of(const void* handle);
// Appends a line to the file `calls` in the folder FAKE_MACHINE, if that is set.
void note(const char* call);
// The path of a device's file in that folder, such as `full0`. Empty without the folder.
std::string machine_file(const char* name, int device);
// Whether events read a clock that only the stated times of kernels advance (FAKE_SCRIPTED_CLOCK); and that clock.
bool has_scripted_clock();
uint64_t scripted_ns(int device);
// Unlike the emulator, it knows which mappings are a device's memory.
Result<theseus::cuda::PointerInfo> describe(const void* pointer);
// How many of these bytes come before the next mapping of cuMemMap, if one follows directly.
size_t in_one_mapping(const void* start, size_t bytes);
// For a call that a capture forbids unless the thread's capture mode is relaxed. It spoils the capture.
int check_not_capturing();

// An error number says little, so the test's log gets the sentence.
inline int told(const Status& status) {
  if (status.ok()) return kSuccess;
  std::fprintf(stderr, "fake driver: %s\n", status.message().c_str());
  return status.message().starts_with("out of memory") ? kOutOfMemory : kInvalidValue;
}

template <class T>
int give(const Result<T>& result, T* out) {
  if (result.ok()) *out = *result;
  return told(result.status());
}

template <class T>
int set(T* out, const std::type_identity_t<T>& value) {
  if (out != nullptr) *out = value;
  return kSuccess;
}

#define CUDA_TRY(call)                                                            \
  do {                                                                            \
    if (const int cuda_error = (call); cuda_error != kSuccess) return cuda_error; \
  } while (false)

}  // namespace gpu_machine
