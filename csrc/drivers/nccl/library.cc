#include "drivers/nccl/library.h"

#include <dlfcn.h>
#include <link.h>

#include <atomic>
#include <utility>

#include "base/env.h"
#include "base/log.h"
#include "drivers/dynamic_section.h"
#include "drivers/nccl/rebind.h"
#include "drivers/nccl/versions.h"

namespace theseus::nccl {
namespace {

std::atomic<const Library*> library_in_use{nullptr};

// Ours, whatever the file is called and wherever it was copied to, stands on libtheseus.
bool is_ours(void* handle) {
  const link_map* map = nullptr;
  return dlinfo(handle, RTLD_DI_LINKMAP, static_cast<void*>(&map)) == 0 && names(*map, DT_NEEDED, "libtheseus.so.0");
}

Result<int> check(void* handle, const std::string& path) {
  if (is_ours(handle)) return Status::usage(path + " is Theseus's own libnccl, not NVIDIA's");
  const auto get_version = reinterpret_cast<int (*)(int*)>(dlsym(handle, "ncclGetVersion"));
  int version = 0;
  if (get_version == nullptr || get_version(&version) != 0) return Status::usage(path + " is not NCCL");
  if (!is_supported(version)) {
    return Status::usage(path + " is NCCL " + version_text(version) + "; " + kSupportedVersions);
  }
  THESEUS_TRY(bind_to_itself(handle));
  vacate_log_file();
  return version;
}

}  // namespace

std::string version_text(int version) {
  return std::to_string(version / 10000) + "." + std::to_string(version / 100 % 100) + "." +
         std::to_string(version % 100);
}

Result<Library> Library::open(const std::string& path) {
  // A bare name means what is loaded already: ours.
  if (path.find('/') == std::string::npos) return Status::usage(path + " is not a path: it must hold a /");
  void* handle = dlopen(path.c_str(), RTLD_NOW | RTLD_LOCAL);
  if (handle == nullptr) {
    const char* why = dlerror();
    return Status::system(why == nullptr ? path + " does not load" : why);
  }
  const Result<int> version = check(handle, path);
  if (!version.ok()) {
    dlclose(handle);
    return version.status();
  }
  return Library(handle, path, *version);
}

Result<Library> Library::find() {
  if (const std::string wanted = settings::nccl(); !wanted.empty()) {
    Result<Library> opened = open(wanted);
    if (opened.ok()) return opened;
    return Status(opened.status().code(), "THESEUS_NCCL cannot be used: " + opened.status().message());
  }
  for (const std::string& place : nccl_places()) {
    Result<Library> opened = open(place);
    if (opened.ok()) return opened;
    THESEUS_INFO(kLogInit, "passed over: %s", opened.status().message().c_str());
  }
  return Status::system(
      "the real NCCL was not found among the libraries of this process, its Python packages, LD_LIBRARY_PATH and the "
      "system's folders: install it (pip install nvidia-nccl-cu12, or -cu13), or name libnccl.so.2 in THESEUS_NCCL");
}

const Result<Library>& Library::get() {
  static const Result<Library>* const found = [] {
    const auto* const result = new Result<Library>(find());  // never destroyed, like the library
    if (result->ok()) library_in_use = &**result;
    return result;
  }();
  return *found;
}

const Library* Library::in_use() { return library_in_use; }

void* Library::function(const char* name) const { return original_of(dlsym(handle_, name)); }

}  // namespace theseus::nccl
