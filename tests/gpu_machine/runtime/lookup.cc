#include "gpu_machine/runtime/lookup.h"

#include <dlfcn.h>

#include <array>
#include <atomic>
#include <cstdio>
#include <cstring>
#include <stdexcept>
#include <utility>

#include "gpu_machine/cuda.h"

namespace gpu_machine {
namespace {

constexpr size_t kMostMissing = 1024;
const char* missing_names[kMostMissing];

[[gnu::noinline]] int report_missing(size_t number) {
  std::fprintf(stderr, "fake CUDA: %s is not emulated\n", missing_names[number]);
  return kNotSupported;
}

template <size_t... kNumbers>
constexpr auto missing_functions(std::index_sequence<kNumbers...> /*numbers*/) {
  return std::array<int (*)(), sizeof...(kNumbers)>{[] { return report_missing(kNumbers); }...};
}

// This library's own, or the driver's, which it links to.
void* symbol(const std::string& name) {
  Dl_info own{};
  dladdr(reinterpret_cast<void*>(&report_missing), &own);
  return dlsym(dlopen(own.dli_fname, RTLD_LAZY | RTLD_NOLOAD), name.c_str());
}

}  // namespace

void* runtime_function(const std::string& name, int major) {
  void* const special = symbol(name + "_cuda" + std::to_string(major));
  return special != nullptr ? special : symbol(name);
}

void* driver_function(const std::string& name) {
  for (const char* version : {"_v2", ""}) {
    if (void* const function = symbol(name + version); function != nullptr) return function;
  }
  return missing_function(name);
}

void* missing_function(const std::string& name) {
  static constexpr auto kFunctions = missing_functions(std::make_index_sequence<kMostMissing>());
  static std::atomic<size_t> used;
  const size_t number = used++;
  if (number >= kMostMissing) throw std::length_error("fake CUDA: too many functions are missing");
  missing_names[number] = strdup(name.c_str());
  return reinterpret_cast<void*>(kFunctions[number]);
}

}  // namespace gpu_machine
