#include "drivers/nccl/rebind.h"

#include <dlfcn.h>
#include <link.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cerrno>
#include <mutex>
#include <span>
#include <string_view>

#include "drivers/dynamic_section.h"
#include "drivers/nccl/overrides.h"

// NOLINTBEGIN(performance-no-int-to-ptr): the loader gives addresses as numbers
namespace theseus::nccl {
namespace {

// The pages that the loader has made read-only after relocating them.
struct ProtectedPages {
  uintptr_t base = 0;  // of the library
  uintptr_t begin = 0;
  uintptr_t end = 0;

  Status protect(int access) const {
    if (mprotect(reinterpret_cast<void*>(begin), end - begin, access) == 0) return {};
    return Status::from_errno("cannot bind the real NCCL to its own functions", errno);
  }
};

int find_protected_pages(dl_phdr_info* library, size_t /*size*/, void* result) {
  ProtectedPages& pages = *static_cast<ProtectedPages*>(result);
  if (library->dlpi_addr != pages.base) return 0;
  const auto page = static_cast<uintptr_t>(getpagesize());
  for (const Elf64_Phdr& segment : std::span(library->dlpi_phdr, library->dlpi_phnum)) {
    if (segment.p_type != PT_GNU_RELRO) continue;
    pages.begin = (pages.base + segment.p_vaddr) / page * page;
    pages.end = (pages.base + segment.p_vaddr + segment.p_memsz) / page * page;
  }
  return 1;
}

// Each relocation that names a function stores that function's address.
void rebind_table(const link_map& library, int table_tag, int size_tag) {
  const auto* const symbols = dynamic_table<Elf64_Sym>(library, DT_SYMTAB);
  const auto* const names = dynamic_table<char>(library, DT_STRTAB);
  const auto* const first = dynamic_table<Elf64_Rela>(library, table_tag);
  if (symbols == nullptr || names == nullptr || first == nullptr) return;
  const std::span table(first, dynamic_entry(library, size_tag)->d_un.d_val / sizeof(Elf64_Rela));
  for (const Elf64_Rela& relocation : table) {
    const Elf64_Sym& symbol = symbols[ELF64_R_SYM(relocation.r_info)];
    const std::string_view name = names + symbol.st_name;
    auto* const place = reinterpret_cast<uintptr_t*>(library.l_addr + relocation.r_offset);
    if (name == "getenv") *place = reinterpret_cast<uintptr_t>(&getenv_of_nccl);
    if (symbol.st_shndx == SHN_UNDEF || ELF64_ST_TYPE(symbol.st_info) != STT_FUNC) continue;
    if (!name.starts_with("nccl") && !name.starts_with("pnccl")) continue;
    void* const own = original_of(reinterpret_cast<void*>(library.l_addr + symbol.st_value));
    *place = reinterpret_cast<uintptr_t>(own) + relocation.r_addend;
  }
}

}  // namespace

void* original_of(void* function) {
  Dl_info found{};
  void* library = nullptr;
  if (dladdr1(function, &found, &library, RTLD_DL_LINKMAP) == 0) return function;
  if (!names(*static_cast<const link_map*>(library), DT_SONAME, "libtheseus-entry.so")) return function;
  return reinterpret_cast<void* (*)(void*)>(dlsym(library, "theseusOriginal"))(function);
}

Status bind_to_itself(void* handle) {
  const link_map* library = nullptr;
  if (dlinfo(handle, RTLD_DI_LINKMAP, static_cast<void*>(&library)) != 0) {
    return Status::system("the loader does not know the real NCCL");
  }
  static std::mutex one_at_a_time;
  const std::lock_guard lock(one_at_a_time);
  ProtectedPages pages{library->l_addr};
  dl_iterate_phdr(&find_protected_pages, &pages);
  THESEUS_TRY(pages.protect(PROT_READ | PROT_WRITE));
  rebind_table(*library, DT_JMPREL, DT_PLTRELSZ);
  rebind_table(*library, DT_RELA, DT_RELASZ);
  return pages.protect(PROT_READ);
}

}  // namespace theseus::nccl
// NOLINTEND(performance-no-int-to-ptr)
