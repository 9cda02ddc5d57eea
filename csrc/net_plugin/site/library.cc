#include "net_plugin/site/library.h"

#include <sstream>
#include <vector>

#include "base/env.h"
#include "drivers/loaded.h"
#include "drivers/nccl/library.h"
#include "drivers/nccl/net_plugin.h"
#include "drivers/nccl/plugin_library.h"
#include "net_plugin/unserved.h"

namespace theseus::nccl_net {
namespace {

const void* global_symbol(const char* name) { return dlsym(nccl::OpenLibrary(dlopen(nullptr, RTLD_NOW)).get(), name); }

bool is_preloaded() { return global_symbol(nccl::kNetPluginMark) != nullptr; }

// Not by malloc or free: a program that takes their addresses may have its own stubs for them.
bool has_other_allocator() {
  const nccl::OpenLibrary libc(dlopen("libc.so.6", RTLD_NOW | RTLD_NOLOAD));
  return global_symbol("malloc_usable_size") != dlsym(libc.get(), "malloc_usable_size");
}

// The real NCCL's own search path may have folders that ours lacks.
nccl::OpenLibrary open_from_nccls_path(const std::string& name, int flags) {
  const nccl::Library* const real = nccl::Library::in_use();
  if (real == nullptr || name.find('/') != std::string::npos) return nullptr;
  const nccl::OpenLibrary handle(dlopen(real->path().c_str(), RTLD_LAZY | RTLD_NOLOAD));
  if (handle == nullptr) return nullptr;
  const std::vector<std::filesystem::path> folders = search_path_of(handle.get());
  for (const std::string& file : {name, "libnccl-net-" + name + ".so"}) {
    for (const std::filesystem::path& folder : folders) {
      if (void* const library = dlopen((folder / file).c_str(), flags)) return nccl::OpenLibrary(library);
    }
  }
  return nullptr;
}

nccl::OpenLibrary open_site_library(const std::string& name, bool is_default) {
  if (name.empty() || name == "theseus" || nccl::is_word(name, "none")) return nullptr;
  // If this library is preloaded, a plugin's references to its own tables would otherwise lead to ours.
  const int binding = is_preloaded() ? RTLD_DEEPBIND : 0;
  // It would then give that allocator's memory to the C library's free().
  if (binding != 0 && has_other_allocator()) {
    warn_job_once("the site's net plugin '" + name +
                  "' is not looked for, because ours is preloaded and the program has its own malloc; " +
                  "name ours by its path in NCCL_NET_PLUGIN instead, or set NCCL_NET=Theseus");
    return nullptr;
  }
  nccl::OpenLibrary library = nccl::open_plugin("libnccl-net", name, RTLD_NOW | binding);
  if (library == nullptr) {
    const char* const why = dlerror();
    const std::string failure = "the net plugin '" + name + "' does not load: " + (why == nullptr ? "" : why);
    library = open_from_nccls_path(name, RTLD_NOW | binding);
    if (library == nullptr && !is_default) warn_process_once(failure);
  }
  if (library != nullptr && dlsym(library.get(), nccl::kNetPluginMark) != nullptr) return nullptr;
  return library;
}

}  // namespace

std::string site_plugin_names() {
  if (!settings::net_plugin_next().empty()) return settings::net_plugin_next();
  std::string names = nccl::setting_of_nccl("NCCL_NET_PLUGIN");
  if (names.empty() && std::getenv("NCCL_NET_PLUGIN") != nullptr) return "none";
  return nccl::names_our_net_plugin(names) ? setting_in_nccl_files("NCCL_NET_PLUGIN") : names;
}

SiteLibrary find_site_library(int nccls_newest, const std::string& network) {
  if (is_preloaded() && nccl::is_word(network, nccl::kPluginName)) return {};
  const std::string list = site_plugin_names();
  SiteLibrary found;
  std::istringstream names(list.empty() ? "libnccl-net.so" : list);
  for (std::string name; std::getline(names, name, ',');) {
    nccl::OpenLibrary library = open_site_library(name, list.empty());
    for (int version = nccls_newest; library != nullptr && version >= kOldestNetVersion; --version) {
      const void* const net = nccl::table_in(library.get(), "ncclNetPlugin", version);
      if (net == nullptr) continue;
      found.handle = library.release();
      if (network.empty() || nccl::is_word(network, name_in(net))) return {found.handle, net, version};
      if (nccl::is_word(network, nccl::kPluginName)) {
        warn_job_once("NCCL_NET=Theseus replaces the site's net plugin " + std::string(name_in(net)));
      }
    }
  }
  return found;
}

}  // namespace theseus::nccl_net
