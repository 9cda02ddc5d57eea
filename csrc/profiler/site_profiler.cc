#include "profiler/site_profiler.h"

#include <dlfcn.h>
#include <strings.h>

#include <cstdlib>
#include <cstring>
#include <memory>
#include <sstream>
#include <string>

#include "base/env.h"
#include "base/env_file.h"
#include "base/notice.h"
#include "drivers/nccl/launcher_rank.h"

namespace theseus::profiler {
namespace {

// An NCCL with this version of the interface takes a list of profilers, and always adds that of its net plugin.
constexpr int kFirstWithLists = 8;

bool is_word(const std::string& name, const char* word) { return strcasecmp(name.c_str(), word) == 0; }

// NCCL unloads its net plugin with the last communicator, which a further reference would prevent.
struct CloseLibrary {
  void operator()(void* library) const { dlclose(library); }
};
using OpenLibrary = std::unique_ptr<void, CloseLibrary>;

// NCCL takes a plugin's name for a file, and then for the suffix of one.
OpenLibrary open_plugin(const std::string& prefix, const std::string& name, int flags) {
  if (is_word(name, "STATIC_PLUGIN")) return OpenLibrary(dlopen(nullptr, flags));
  OpenLibrary library(dlopen((name.empty() ? prefix + ".so" : name).c_str(), flags));
  const bool is_file = name.find('/') != std::string::npos || (name.starts_with("lib") && name.ends_with(".so"));
  if (library != nullptr || name.empty() || is_file) return library;
  return OpenLibrary(dlopen((prefix + "-" + name + ".so").c_str(), flags));
}

// Not through base/env.h, which reads once: the program may have set the variable since.
OpenLibrary loaded_net_plugin() {
  const char* const list = std::getenv("NCCL_NET_PLUGIN");
  if (list == nullptr) return open_plugin("libnccl-net", "", RTLD_NOW | RTLD_NOLOAD);
  OpenLibrary last;
  std::istringstream names(list);
  for (std::string name; std::getline(names, name, ',');) {
    if (OpenLibrary library = open_plugin("libnccl-net", name, RTLD_NOW | RTLD_NOLOAD)) last = std::move(library);
  }
  return last;
}

const void* table_in(void* library, int version) {
  return library == nullptr ? nullptr : dlsym(library, ("ncclProfiler_v" + std::to_string(version)).c_str());
}

// Null if there is none, or if NCCL loads it too. It stays loaded, as this library does.
void* open_site_profiler(int nccls_newest) {
  const char* const loaded = std::getenv("NCCL_PROFILER_PLUGIN");
  if (loaded != nullptr && std::strchr(loaded, ',') != nullptr) return nullptr;
  std::string name = settings::profiler_next();
  if (name.empty()) name = setting_in_nccl_files("NCCL_PROFILER_PLUGIN");
  if (is_word(name, "none")) return nullptr;
  OpenLibrary library = open_plugin("libnccl-profiler", name, RTLD_NOW);
  if (library == nullptr && !name.empty() && nccl::is_first_rank_of_launcher()) {
    const char* const why = dlerror();
    warn_user("the profiler plugin '" + name + "' does not load: " + (why == nullptr ? "" : why));
  }
  if (library == nullptr) library = loaded_net_plugin();
  if (library == nullptr || dlsym(library.get(), "theseusProfiler") != nullptr) return nullptr;
  if (nccls_newest >= kFirstWithLists && library == loaded_net_plugin()) return nullptr;
  for (int version = 1; version <= nccls_newest; ++version) {
    if (table_in(library.get(), version) != nullptr) return library.release();
  }
  return nullptr;
}

}  // namespace

const void* site_table(int version) {
  static void* const library = open_site_profiler(version);
  return table_in(library, version);
}

}  // namespace theseus::profiler
