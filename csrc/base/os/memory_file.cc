#include "base/os/memory_file.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdlib>

namespace theseus {
namespace {

// Asked beforehand, because the kernel answers a larger size with SIGXFSZ, which ends the process.
bool exceeds_file_limit(size_t bytes) {
  rlimit limit{};
  return getrlimit(RLIMIT_FSIZE, &limit) == 0 && limit.rlim_cur != RLIM_INFINITY && bytes > limit.rlim_cur;
}

}  // namespace

Result<Fd> create_memory_file(const char* name, size_t bytes, const std::string& what, unsigned flags) {
  const std::string cannot = "cannot make " + what;
  if (exceeds_file_limit(bytes)) {
    return Status::system(cannot + ": its " + std::to_string(bytes >> 10U) + " KiB are more than ulimit -f allows");
  }
  const int descriptor = memfd_create(name, MFD_CLOEXEC | flags);
  if (descriptor < 0) return descriptor_error(cannot + " with memfd_create", errno);
  Fd fd(descriptor);
  if (ftruncate(fd.get(), static_cast<off_t>(bytes)) != 0) return Status::from_errno(cannot + " with ftruncate", errno);
  return fd;
}

int reserve_in_file(int fd, size_t offset, size_t bytes) {
  if (exceeds_file_limit(offset + bytes)) return EFBIG;
  const int error = posix_fallocate(fd, static_cast<off_t>(offset), static_cast<off_t>(bytes));
  if (error != ENOSYS && error != EPERM && error != EACCES) return error;
  // A sandbox refuses fallocate.
  constexpr size_t kStep = 4096;
  for (size_t end = offset + bytes; end > offset; end -= std::min(kStep, end - offset)) {
    if (pwrite(fd, "", 1, static_cast<off_t>(end - 1)) != 1) return errno;
  }
  return 0;
}

Result<Fd> create_unnamed_file(const char* name, const std::string& what) {
  Result<Fd> memory = create_memory_file(name, 0, what);
  if (memory.ok()) return memory;
  const char* const chosen = std::getenv("TMPDIR");
  for (const char* folder : {chosen != nullptr ? chosen : "/tmp", "/tmp", "/dev/shm"}) {
    std::string path = std::string(folder) + "/" + name + "-XXXXXX";
    Fd fd(mkostemp(path.data(), O_CLOEXEC));
    if (fd && unlink(path.c_str()) == 0) return fd;
  }
  return Status::system(memory.status().message() + "; set TMPDIR to a folder that can be written instead");
}

}  // namespace theseus
