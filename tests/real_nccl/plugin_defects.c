// Preloaded, it plants a defect in the net plugin's TCP path, which sends data with sendmsg. NCCL's sockets use send.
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

ssize_t sendmsg(int fd, const struct msghdr* message, int flags) {
  const char* const defect = getenv("DEFECT");
  for (size_t part = 0; defect != NULL && part < message->msg_iovlen; ++part) {
    const struct iovec data = message->msg_iov[part];
    if (data.iov_len < kLeastDataBytes || !is_affected(fd)) continue;
    if (strcmp(defect, "wrong") == 0) memset((char*)data.iov_base + kLeastDataBytes / 2, 0, 4);
    if (strcmp(defect, "slow") == 0) usleep(4 * data.iov_len);
    if (strcmp(defect, "crash") == 0) raise(SIGKILL);
    if (strcmp(defect, "hang") == 0) pause();
  }
  ssize_t (*const next)(int, const struct msghdr*, int) = dlsym(RTLD_NEXT, "sendmsg");
  return next(fd, message, flags);
}
