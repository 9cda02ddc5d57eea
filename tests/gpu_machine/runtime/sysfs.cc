// NCCL finds an RDMA device's place on the PCI bus in sysfs, and before 2.30 it crashes if the device is not there. So
// it sees the emulated libibverbs's folder in place of the system's.
#undef _FORTIFY_SOURCE  // which would define realpath in its header
#include <dlfcn.h>

#include <cstdlib>
#include <string>
#include <string_view>

#include "gpu_machine/runtime/lookup.h"

extern "C" char* realpath(const char* path, char* resolved) noexcept {
  // The unversioned lookup would find glibc's oldest, which cannot allocate the result.
  static const auto next = reinterpret_cast<char* (*)(const char*, char*)>(dlvsym(RTLD_NEXT, "realpath", "GLIBC_2.3"));
  constexpr std::string_view kDevices = "/sys/class/infiniband";
  const char* const folder = std::getenv("VERBS_SYSFS");
  if (folder == nullptr || !gpu_machine::is_code_of_nccl(__builtin_return_address(0)) ||
      !std::string_view(path).starts_with(kDevices)) {
    return next(path, resolved);
  }
  return next((folder + std::string(path + kDevices.size())).c_str(), resolved);
}
