// Reads the dynamic section of a loaded library. Inline and without the C++ runtime, for the entry library too.
#pragma once

#include <link.h>

#include <cstring>

namespace theseus {

// Null if the library has no entry with that tag.
inline ElfW(Dyn) * dynamic_entry(const link_map& library, int tag) {
  for (ElfW(Dyn)* entry = library.l_ld; entry != nullptr && entry->d_tag != DT_NULL; ++entry) {
    if (entry->d_tag == tag) return entry;
  }
  return nullptr;
}

// The loader has relocated these addresses, except those of the vDSO, whose section is read-only.
template <class Element>
const Element* dynamic_table(const link_map& library, int tag) {
  const ElfW(Dyn)* const entry = dynamic_entry(library, tag);
  if (entry == nullptr) return nullptr;
  const bool is_relative = entry->d_un.d_ptr < library.l_addr && tag != DT_SYMTAB;
  // NOLINTNEXTLINE(performance-no-int-to-ptr): the loader gives addresses as numbers
  return reinterpret_cast<const Element*>(entry->d_un.d_ptr + (is_relative ? library.l_addr : 0));
}

// Whether an entry with that tag, such as DT_NEEDED, has this name.
inline bool names(const link_map& library, int tag, const char* name) {
  const char* const strings = dynamic_table<char>(library, DT_STRTAB);
  for (const ElfW(Dyn)* entry = library.l_ld; strings != nullptr && entry->d_tag != DT_NULL; ++entry) {
    if (entry->d_tag == tag && std::strcmp(strings + entry->d_un.d_val, name) == 0) return true;
  }
  return false;
}

}  // namespace theseus
