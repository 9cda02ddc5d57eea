#include "nccl_api/entry/functions.h"

#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <initializer_list>

#include "drivers/nccl/versions.h"
#include "nccl_api/include/nccl.h"
#include "nccl_api/include/nccl_device.h"

// NCCL's headers lack some of them.
#define NCCL_FUNCTION(disposition, version, type, name, parameters, arguments) extern "C" type name parameters;
#include "nccl_api/nccl_api.def"

namespace theseus::entry {
namespace {

enum Number : uint8_t {
#define NCCL_FUNCTION(disposition, version, type, name, parameters, arguments) k##name,
#include "nccl_api/nccl_api.def"
};

// NOLINTNEXTLINE(modernize-avoid-c-arrays): the table decides its length
Function all[] = {
#define NCCL_FUNCTION(disposition, version, type, name, parameters, arguments) \
  {#name, reinterpret_cast<void*>(&::name)},
#include "nccl_api/nccl_api.def"
};

// A program for host memory, or one that names a device or another NCCL, does not need the one that it has loaded.
bool needs_an_unsupported_nccl() {
  for (const char* name : {"_THESEUS_HAS_NO_GPU", "THESEUS_DEVICE", "THESEUS_NCCL"}) {
    if (const char* const value = std::getenv(name); value != nullptr && *value != '\0') return false;
  }
  const auto get_version = reinterpret_cast<decltype(&ncclGetVersion)>(all[kncclGetVersion].original);
  int version = 0;
  return get_version != nullptr && get_version(&version) == ncclSuccess && !nccl::is_supported(version);
}

// If Theseus does not load, as with an older C++ runtime than it was built for, the job runs on its NCCL alone.
[[gnu::noinline]] void* find_target(Function& function) {
  static std::atomic<bool> has_failed = false;
  const bool is_left_out = has_failed || needs_an_unsupported_nccl();
  void* const library = is_left_out ? nullptr : dlmopen(LM_ID_BASE, beside_entry(kNcclFile), RTLD_NOW);
  if (library != nullptr) return function.target = dlsym(library, function.name);
  if (!has_failed.exchange(true)) {
    std::fprintf(stderr, "theseus: warning: this process runs without Theseus: %s\n",
                 is_left_out ? nccl::kSupportedVersions : dlerror());
  }
  if (function.original == nullptr) std::abort();
  return function.target = function.original;
}

void* target_of(Number number) {
  void* const known = all[number].target.load(std::memory_order_acquire);
  return known != nullptr ? known : find_target(all[number]);
}

}  // namespace

std::span<Function> functions() { return all; }

const char* beside_entry(const char* name) {
  Dl_info own{};
  dladdr(reinterpret_cast<void*>(&find_target), &own);
  const auto folder = static_cast<int>(std::strrchr(own.dli_fname, '/') - own.dli_fname);
  char* path = nullptr;
  return asprintf(&path, "%.*s/%s", folder, own.dli_fname, name) < 0 ? name : path;
}

}  // namespace theseus::entry

extern "C" {

// NOLINTBEGIN(bugprone-macro-parentheses): they are parts of a declaration and of a call
#define NCCL_FUNCTION(disposition, version, type, name, parameters, arguments)                              \
  type name parameters {                                                                                    \
    return reinterpret_cast<decltype(&name)>(theseus::entry::target_of(theseus::entry::k##name)) arguments; \
  }
#include "nccl_api/nccl_api.def"
// NOLINTEND(bugprone-macro-parentheses)

// For libtheseus, which looks functions up in the program's NCCL, and finds these stubs.
void* theseusOriginal(void* stub) {
  for (const theseus::entry::Function& function : theseus::entry::functions()) {
    if (function.stub == stub) return function.original;
  }
  return stub;
}

}  // extern "C"
