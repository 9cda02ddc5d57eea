// Preloaded, it spoils the payloads that the proxy of Theseus's kernels reads from TCP, as the variable DEFECT says.
#define _GNU_SOURCE
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { kLine = 64 };

ssize_t readv(int fd, const struct iovec* parts, int count) {
  char thread[16] = "";
  char before[kLine];
  prctl(PR_GET_NAME, thread);
  const int is_payload = strcmp(thread, "theseus-proxy") == 0 && parts[0].iov_len >= kLine;
  if (is_payload) memcpy(before, parts[0].iov_base, kLine);
  const ssize_t got = syscall(SYS_readv, fd, parts, count);
  if (!is_payload || got < kLine) return got;
  if (strcmp(getenv("DEFECT"), "flipped bit") == 0) ((char*)parts[0].iov_base)[2] ^= 1;
  if (strcmp(getenv("DEFECT"), "stale line") == 0) memcpy(parts[0].iov_base, before, kLine);
  return got;
}
