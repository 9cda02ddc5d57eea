// The symbols that NCCL looks up in libnccl-net-theseus.so.
//
// NCCL asks for each version of a table in turn, from its newest down. The symbols are indirect (GNU ifunc), so that
// they can be missing exactly where those of the site's plugin are. The loader's lock serialises these functions.
#include <sstream>

#include "base/env.h"
#include "drivers/nccl/plugin_library.h"
#include "net_plugin/tables.h"
#include "net_plugin/unserved.h"

namespace theseus::nccl_net {
namespace {

constexpr int kOldestNetVersion = 6;

// It stays loaded, as this library does.
struct SiteLibrary {
  void* handle = nullptr;
  const void* net = nullptr;  // the table that NCCL would use; null if NCCL_NET names another
  int version = 0;
};
SiteLibrary site_library;

const char* name_in(const void* table) { return *static_cast<const char* const*>(table); }

const void* global_symbol(const char* name) { return dlsym(nccl::OpenLibrary(dlopen(nullptr, RTLD_NOW)).get(), name); }

bool is_preloaded() { return global_symbol(nccl::kNetPluginMark) != nullptr; }

// Not by malloc or free: a program that takes their addresses may have its own stubs for them.
bool has_other_allocator() {
  const nccl::OpenLibrary libc(dlopen("libc.so.6", RTLD_NOW | RTLD_NOLOAD));
  return global_symbol("malloc_usable_size") != dlsym(libc.get(), "malloc_usable_size");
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
  if (library == nullptr && !is_default) {
    const char* const why = dlerror();
    warn_process_once("the net plugin '" + name + "' does not load: " + (why == nullptr ? "" : why));
  }
  if (library != nullptr && dlsym(library.get(), nccl::kNetPluginMark) != nullptr) return nullptr;
  return library;
}

SiteLibrary find_site_library(int nccls_newest, const std::string& network) {
  if (is_preloaded() && nccl::is_word(network, kPluginName)) return {};
  std::string list = settings::net_plugin_next();
  if (list.empty()) list = setting_in_nccl_files("NCCL_NET_PLUGIN");
  SiteLibrary found;
  std::istringstream names(list.empty() ? "libnccl-net.so" : list);
  for (std::string name; std::getline(names, name, ',');) {
    nccl::OpenLibrary library = open_site_library(name, list.empty());
    for (int version = nccls_newest; library != nullptr && version >= kOldestNetVersion; --version) {
      const void* const net = nccl::table_in(library.get(), "ncclNetPlugin", version);
      if (net == nullptr) continue;
      found.handle = library.release();
      if (network.empty() || nccl::is_word(network, name_in(net))) return {found.handle, net, version};
      if (nccl::is_word(network, kPluginName)) {
        warn_job_once("NCCL_NET=Theseus replaces the site's net plugin " + std::string(name_in(net)));
      }
    }
  }
  return found;
}

const void* find_net_table(int version) {
  static const auto& network = *new std::string(nccl::setting_of_nccl("NCCL_NET"));
  static bool has_searched = false;
  if (!std::exchange(has_searched, true)) site_library = find_site_library(version, network);
  if (version >= 11) forget_fused_devices();
  const void* const of_site = site_library.net;
  // NCCL passes over a table whose name is not that of NCCL_NET.
  if (of_site == nullptr) return net_table(version, network.empty() ? kPluginName : network.c_str(), nullptr);
  if (version != site_library.version) return nullptr;
  if (const void* const own = net_table(version, name_in(of_site), of_site)) return own;
  guard_nccl(nccl::address_in_nccl());
  leave_to_site(name_in(of_site), "it has version " + std::to_string(version) + " of NCCL's interface");
  return of_site;
}

// NCCL asks for the net table before any other.
[[gnu::noinline]] const void* find_table(std::string_view kind, int version) {
  if (kind == "ncclNetPlugin") return version < kOldestNetVersion ? nullptr : find_net_table(version);
  if (kind == "ncclCollNetPlugin" && site_library.net == nullptr) return nullptr;
  return nccl::table_in(site_library.handle, std::string(kind), version);
}

}  // namespace

#define THESEUS_TABLE(kind, version)                                                \
  Symbol theseus_find_##kind##version() {                                           \
    return reinterpret_cast<Symbol>(const_cast<void*>(find_table(#kind, version))); \
  }                                                                                 \
  [[gnu::ifunc("theseus_find_" #kind #version)]] void kind##_v##version();
// Also for versions that no NCCL has yet.
// clang-format off
#define THESEUS_TABLES(kind)                                                                      \
  THESEUS_TABLE(kind, 1) THESEUS_TABLE(kind, 2) THESEUS_TABLE(kind, 3) THESEUS_TABLE(kind, 4)     \
  THESEUS_TABLE(kind, 5) THESEUS_TABLE(kind, 6) THESEUS_TABLE(kind, 7) THESEUS_TABLE(kind, 8)     \
  THESEUS_TABLE(kind, 9) THESEUS_TABLE(kind, 10) THESEUS_TABLE(kind, 11) THESEUS_TABLE(kind, 12)  \
  THESEUS_TABLE(kind, 13) THESEUS_TABLE(kind, 14) THESEUS_TABLE(kind, 15) THESEUS_TABLE(kind, 16) \
  THESEUS_TABLE(kind, 17) THESEUS_TABLE(kind, 18) THESEUS_TABLE(kind, 19) THESEUS_TABLE(kind, 20) \
  THESEUS_TABLE(kind, 21) THESEUS_TABLE(kind, 22) THESEUS_TABLE(kind, 23) THESEUS_TABLE(kind, 24)
// clang-format on

// NOLINTBEGIN(readability-identifier-naming): NCCL's names
extern "C" {
using Symbol = void (*)();  // only a function can be indirect
THESEUS_TABLES(ncclNetPlugin)
THESEUS_TABLES(ncclCollNetPlugin)
THESEUS_TABLES(ncclGinPlugin)
THESEUS_TABLES(ncclRmaPlugin)
THESEUS_TABLES(ncclTunerPlugin)
THESEUS_TABLES(ncclProfiler)

std::atomic<int> theseusNetPlugin{0};
}
// NOLINTEND(readability-identifier-naming)

}  // namespace theseus::nccl_net
