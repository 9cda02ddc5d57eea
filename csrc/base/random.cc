#include "base/random.h"

#include <fcntl.h>
#include <sys/random.h>
#include <unistd.h>

#include <cerrno>
#include <cstdio>
#include <cstdlib>

namespace theseus {

void fill_random(void* data, size_t bytes) {
  auto* out = static_cast<unsigned char*>(data);
  int device = -1;  // only where a seccomp filter forbids getrandom
  for (size_t done = 0; done < bytes;) {
    const ssize_t got = device < 0 ? getrandom(out + done, bytes - done, 0) : read(device, out + done, bytes - done);
    if (got > 0) done += static_cast<size_t>(got);
    if (got > 0 || (got < 0 && errno == EINTR)) continue;
    device = device < 0 ? open("/dev/urandom", O_RDONLY | O_CLOEXEC) : -1;
    if (device >= 0) continue;
    (void)std::fputs("Theseus needs random bytes, but neither getrandom() nor /dev/urandom is available\n", stderr);
    std::abort();
  }
  if (device >= 0) close(device);
}

uint64_t random_u64() {
  uint64_t value = 0;
  fill_random(&value, sizeof value);
  return value;
}

}  // namespace theseus
