// The kernel cache on disk, so that a process compiles only what no process of this user has compiled before.
//
// A file is keyed by everything that its contents depend on: source, compiler, flags, architecture. It is written under
// a temporary name and renamed, so readers see it whole or not at all. A file that is short, damaged, another user's,
// or has another key counts as missing.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "base/result.h"

namespace theseus {

class KernelFiles {
 public:
  // `folder` is created at the first write; empty: nothing is cached.
  explicit KernelFiles(std::string folder) : folder_(std::move(folder)) {}
  // Uses THESEUS_KERNEL_CACHE, else $XDG_CACHE_HOME/theseus/kernels, else ~/.cache/theseus/kernels. With "off", or
  // without a home directory, nothing is cached.
  static KernelFiles of_settings();

  // `key`: the whole text that the image depends on.
  std::optional<std::string> load(std::string_view key) const;
  // Fails where the folder cannot be written; the kernel works all the same.
  Status store(std::string_view key, std::string_view image) const;

  const std::string& folder() const { return folder_; }

 private:
  std::string path_of(std::string_view key) const;
  std::string folder_;
};

}  // namespace theseus
