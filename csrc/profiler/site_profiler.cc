#include "profiler/site_profiler.h"

#include <dlfcn.h>

#include <atomic>
#include <cstdlib>
#include <cstring>
#include <sstream>
#include <string>

#include "base/env.h"
#include "base/notice.h"
#include "base/settings/file.h"
#include "drivers/nccl/launcher_rank.h"
#include "drivers/nccl/overrides.h"
#include "drivers/nccl/plugin_library.h"
#include "ranks/known_hosts.h"

namespace theseus::profiler {
namespace {

// An NCCL with this version of the interface takes a list of profilers, and always adds that of its net plugin.
constexpr int kFirstWithLists = 8;

using nccl::is_word;
using nccl::open_plugin;
using nccl::OpenLibrary;

// Not through base/env.h, which reads once: the program may have set the variable since.
OpenLibrary loaded_net_plugin() {
  const char* const list = nccl::getenv_of_nccl("NCCL_NET_PLUGIN");
  if (list == nullptr) return open_plugin("libnccl-net", "", RTLD_NOW | RTLD_NOLOAD);
  OpenLibrary last;
  std::istringstream names(list);
  for (std::string name; std::getline(names, name, ',');) {
    if (OpenLibrary library = open_plugin("libnccl-net", name, RTLD_NOW | RTLD_NOLOAD)) last = std::move(library);
  }
  return last;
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
    if (nccl::table_in(library.get(), "ncclProfiler", version) != nullptr) return library.release();
  }
  return nullptr;
}

}  // namespace

const void* site_table(int version) {
  static void* const library = open_site_profiler(version);
  return nccl::table_in(library, "ncclProfiler", version);
}

bool net_plugin_counts_flows() {
  if (!uses_net_plugin()) return false;
  const OpenLibrary library = loaded_net_plugin();
  const void* const mark = library == nullptr ? nullptr : dlsym(library.get(), nccl::kNetPluginMark);
  return mark != nullptr && *static_cast<const std::atomic<int>*>(mark) == 0;
}

}  // namespace theseus::profiler
