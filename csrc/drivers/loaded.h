// What this process has loaded so far, and where Python packages of it lie: where libraries of others are looked for.
#pragma once

#include <link.h>

#include <filesystem>
#include <vector>

namespace theseus {

struct Loaded {
  std::vector<std::filesystem::path> libraries;
  // site-packages and dist-packages folders that a library was loaded from, each once.
  std::vector<std::filesystem::path> packages;
};

// In the order of loading. Nothing is loaded here, and no file is looked at.
Loaded loaded_libraries();

// Those, the program among them, whose dynamic section has an entry with this tag and name.
std::vector<link_map*> libraries_that_name(int tag, const char* name);

// The folders in which the loader looks for what a library needs, without those of its cache. `library`: from dlopen.
std::vector<std::filesystem::path> search_path_of(void* library);

}  // namespace theseus
