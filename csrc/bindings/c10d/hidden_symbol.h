// Finds a function that a loaded library does not export, in the symbol table of the library's file.
#pragma once

#include <dlfcn.h>
#include <elf.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstring>
#include <span>

namespace theseus::c10d_adapter {

// The function's offset from the start of the loaded library; 0 if the file is stripped or lacks it.
inline uint64_t offset_in(std::span<const char> file, const char* name) {
  const auto inside = [&file](uint64_t at, uint64_t bytes) { return at <= file.size() && bytes <= file.size() - at; };
  if (!inside(0, sizeof(Elf64_Ehdr))) return 0;
  const auto& header = *reinterpret_cast<const Elf64_Ehdr*>(file.data());
  if (!inside(header.e_shoff, header.e_shnum * sizeof(Elf64_Shdr))) return 0;
  const std::span sections(reinterpret_cast<const Elf64_Shdr*>(file.data() + header.e_shoff), header.e_shnum);
  const size_t length = std::strlen(name) + 1;
  for (const Elf64_Shdr& table : sections) {
    if (table.sh_type != SHT_SYMTAB || table.sh_link >= sections.size() || !inside(table.sh_offset, table.sh_size))
      continue;
    const auto* first = reinterpret_cast<const Elf64_Sym*>(file.data() + table.sh_offset);
    for (const Elf64_Sym& symbol : std::span(first, table.sh_size / sizeof(Elf64_Sym))) {
      const uint64_t text = sections[table.sh_link].sh_offset + symbol.st_name;
      if (ELF64_ST_TYPE(symbol.st_info) == STT_FUNC && inside(text, length) &&
          std::memcmp(file.data() + text, name, length) == 0)
        return symbol.st_value;
    }
  }
  return 0;
}

// `neighbour` is any address in the library. Null if the function is not found.
inline void* hidden_function(const void* neighbour, const char* name) {
  Dl_info library{};
  if (dladdr(neighbour, &library) == 0) return nullptr;
  const int file = open(library.dli_fname, O_RDONLY | O_CLOEXEC);
  if (file < 0) return nullptr;
  const off_t bytes = lseek(file, 0, SEEK_END);
  void* const mapped = bytes > 0 ? mmap(nullptr, bytes, PROT_READ, MAP_PRIVATE, file, 0) : MAP_FAILED;
  close(file);
  if (mapped == MAP_FAILED) return nullptr;
  // An upgrade may have replaced the file since it was loaded. The first page holds the layout and the build id.
  constexpr off_t kFirstPage = 4096;
  const bool same = bytes >= kFirstPage && std::memcmp(mapped, library.dli_fbase, kFirstPage) == 0;
  const uint64_t offset = same ? offset_in({static_cast<const char*>(mapped), static_cast<size_t>(bytes)}, name) : 0;
  munmap(mapped, bytes);
  return offset == 0 ? nullptr : static_cast<char*>(library.dli_fbase) + offset;
}

}  // namespace theseus::c10d_adapter
