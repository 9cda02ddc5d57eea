#include "base/os/sealed_page.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <utility>

#include "base/os/memory_file.h"

namespace theseus {

Result<SealedPage> create_sealed_page(const char* name, size_t bytes, const std::string& what) {
  Result<Fd> file = create_memory_file(name, bytes, what, MFD_ALLOW_SEALING);
  if (!file.ok()) return file.status();
  Fd fd = std::move(*file);
  if (fcntl(fd.get(), F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL) != 0) {
    return Status::from_errno("cannot seal " + what, errno);
  }
  const Result<void*> memory = map_sealed_page(fd.get(), bytes, PROT_READ | PROT_WRITE, what);
  if (!memory.ok()) return memory.status();
  return SealedPage{std::move(fd), *memory};
}

Result<void*> map_sealed_page(int fd, size_t bytes, int protection, const std::string& what) {
  struct stat about{};
  const int seals = fcntl(fd, F_GET_SEALS);
  if (seals < 0 || (seals & F_SEAL_SHRINK) == 0 || fstat(fd, &about) != 0 ||
      about.st_size != static_cast<off_t>(bytes)) {
    return Status::argument("descriptor " + std::to_string(fd) + " is not " + what + " of this version of the library");
  }
  void* memory = mmap(nullptr, bytes, protection, MAP_SHARED, fd, 0);
  if (memory == MAP_FAILED) return Status::from_errno("cannot map " + what, errno);
  return memory;
}

}  // namespace theseus
