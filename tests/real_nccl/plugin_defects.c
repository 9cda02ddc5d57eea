// Preloaded, it plants a defect in the data that Theseus sends over TCP, and leaves NCCL's sockets alone.
// DEFECT is wrong, slow, crash or hang, and DEFECT_ADDRESS limits it to one local address.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

enum { kLeastDataBytes = 8192 };

static int is_affected(int fd) {
  struct sockaddr_in own = {0};
  socklen_t size = sizeof own;
  const char* const address = getenv("DEFECT_ADDRESS");
  if (getsockname(fd, (struct sockaddr*)&own, &size) != 0 || own.sin_family != AF_INET) return 0;
  return address == NULL || own.sin_addr.s_addr == inet_addr(address);
}

static int is_in_theseus(const void* code) {
  Dl_info found;
  return dladdr(code, &found) != 0 && strstr(found.dli_fname, "libtheseus") != NULL;
}

ssize_t send(int fd, const void* data, size_t bytes, int flags) {
  const char* const defect = getenv("DEFECT");
  if (defect != NULL && bytes >= kLeastDataBytes && is_affected(fd) && is_in_theseus(__builtin_return_address(0))) {
    if (strcmp(defect, "wrong") == 0) memset((char*)data + kLeastDataBytes / 2, 0, 4);
    if (strcmp(defect, "slow") == 0) usleep(2 * bytes);
    if (strcmp(defect, "crash") == 0) raise(SIGKILL);
    if (strcmp(defect, "hang") == 0) pause();
  }
  return sendto(fd, data, bytes, flags, NULL, 0);
}
