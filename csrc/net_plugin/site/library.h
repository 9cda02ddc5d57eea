// Finds the net plugin that NCCL would have loaded in place of ours.
#pragma once

#include <string>

namespace theseus::nccl_net {

inline constexpr int kOldestNetVersion = 6;
inline constexpr int kNewestExportedVersion = 24;

// The caller owns the handle.
struct SiteLibrary {
  void* handle = nullptr;
  const void* net = nullptr;  // the table that NCCL would use; null if NCCL_NET names another
  int version = 0;
};

// As in NCCL_NET_PLUGIN; empty for NCCL's default.
std::string site_plugin_names();
// `network`: the value of NCCL_NET.
SiteLibrary find_site_library(int nccls_newest, const std::string& network);

inline const char* name_in(const void* table) { return *static_cast<const char* const*>(table); }

}  // namespace theseus::nccl_net
