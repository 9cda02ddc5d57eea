// Memory of a fixed size that processes share through a descriptor. Its size is sealed, so that no process can shrink
// the file under another's mapping.
#pragma once

#include <sys/mman.h>

#include <cstddef>
#include <memory>
#include <string>

#include "base/os/fd.h"
#include "base/result.h"

namespace theseus {

struct SealedPage {
  Fd fd;
  void* memory = nullptr;  // zeroed and writable; the caller unmaps it, or keeps it for the life of the process
};

// `name` shows in /proc, and `what` in errors.
Result<SealedPage> create_sealed_page(const char* name, size_t bytes, const std::string& what);

// `fd` may be closed afterwards. InvalidArgument: it is not sealed, or has another size.
Result<void*> map_sealed_page(int fd, size_t bytes, int protection, const std::string& what);

struct UnmapPage {
  template <class Page>
  void operator()(const Page* page) const {
    munmap(const_cast<Page*>(page), sizeof(Page));
  }
};
template <class Page>
using ReadOnlyPage = std::unique_ptr<const Page, UnmapPage>;

// Maps another process's page, whose contents the caller still has to check.
template <class Page>
Result<ReadOnlyPage<Page>> read_sealed_page(int fd, const std::string& what) {
  const Result<void*> memory = map_sealed_page(fd, sizeof(Page), PROT_READ, what);
  if (!memory.ok()) return memory.status();
  return ReadOnlyPage<Page>(static_cast<const Page*>(*memory));
}

}  // namespace theseus
