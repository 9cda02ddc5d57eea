#include "drivers/loaded.h"

#include <dlfcn.h>

#include <algorithm>
#include <span>

#include "drivers/dynamic_section.h"

namespace theseus {
namespace {

namespace fs = std::filesystem;

int look_at(dl_phdr_info* library, size_t, void* result) {
  auto* loaded = static_cast<Loaded*>(result);
  const fs::path path(library->dlpi_name);
  loaded->libraries.push_back(path);
  fs::path folder;
  for (const fs::path& part : path) {
    folder /= part;
    if ((part == "site-packages" || part == "dist-packages") &&
        std::find(loaded->packages.begin(), loaded->packages.end(), folder) == loaded->packages.end())
      loaded->packages.push_back(folder);
  }
  return 0;
}

}  // namespace

Loaded loaded_libraries() {
  Loaded loaded;
  dl_iterate_phdr(&look_at, &loaded);
  return loaded;
}

std::vector<link_map*> libraries_that_name(int tag, const char* name) {
  struct Search {
    int tag;
    const char* name;
    link_map* first = static_cast<link_map*>(dlopen(nullptr, RTLD_LAZY));
    std::vector<link_map*> found = {};
  } search{tag, name};
  // The loader's list does not change during a callback.
  const auto look_at_all = [](dl_phdr_info* /*first*/, size_t /*size*/, void* data) {
    Search& own = *static_cast<Search*>(data);
    for (link_map* library = own.first; library != nullptr; library = library->l_next) {
      if (names(*library, own.tag, own.name)) own.found.push_back(library);
    }
    return 1;
  };
  dl_iterate_phdr(look_at_all, &search);
  return search.found;
}

std::vector<fs::path> search_path_of(void* library) {
  Dl_serinfo sizes{};
  if (dlinfo(library, RTLD_DI_SERINFOSIZE, &sizes) != 0) return {};
  std::vector<Dl_serinfo> room(sizes.dls_size / sizeof sizes + 1, sizes);
  if (dlinfo(library, RTLD_DI_SERINFO, room.data()) != 0) return {};
  std::vector<fs::path> folders;
  for (const Dl_serpath& folder : std::span(static_cast<const Dl_serpath*>(room[0].dls_serpath), sizes.dls_cnt)) {
    folders.emplace_back(folder.dls_name);
  }
  return folders;
}

}  // namespace theseus
