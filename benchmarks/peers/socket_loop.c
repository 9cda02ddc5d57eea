// No library: two ranks move the bytes of each collective over bare TCP sockets, and combine nothing. So the results are
// not the collective's, and only the time counts. Under the loop of loop.h.
//
// Environment: THESEUS_BENCH_RANK, THESEUS_BENCH_RAILS (sockets) and THESEUS_BENCH_ID (a link that names the port).
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

#include "loop.h"

enum { kMaxRails = 8, kPiece = 256 << 10, kBuffer = 512 << 10, kSmallestStriped = 128 << 10 };

static int sockets[kMaxRails];
static int rails;

// Accepted sockets inherit the options. Larger buffers, as the kernel would choose them, push data out of the caches.
static int new_socket(void) {
  const int made = socket(AF_INET, SOCK_STREAM, 0);
  const int on = 1;
  const int buffer = kBuffer;
  setsockopt(made, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
  setsockopt(made, IPPROTO_TCP, TCP_CONGESTION, "cubic", 5);
  setsockopt(made, SOL_SOCKET, SO_SNDBUF, &buffer, sizeof buffer);
  setsockopt(made, SOL_SOCKET, SO_RCVBUF, &buffer, sizeof buffer);
  return made;
}

static int accept_all(const char* link, struct sockaddr_in address) {
  socklen_t length = sizeof address;
  char port[16];
  int listener = new_socket();
  if (bind(listener, (struct sockaddr*)&address, length) != 0 || listen(listener, kMaxRails) != 0 ||
      getsockname(listener, (struct sockaddr*)&address, &length) != 0) {
    return -1;
  }
  snprintf(port, sizeof port, "%d", ntohs(address.sin_port));
  int code = symlink(port, link);
  for (int rail = 0; rail < rails && code == 0; ++rail) {
    sockets[rail] = accept(listener, NULL, NULL);
    code = sockets[rail] < 0 ? -1 : 0;
  }
  close(listener);
  return code;
}

static int connect_all(const char* link, struct sockaddr_in address) {
  char port[16] = "";
  for (int tries = 0; readlink(link, port, sizeof port - 1) < 0; ++tries) {
    if (tries == 30000) {
      return -1;
    }
    usleep(1000);
  }
  address.sin_port = htons((uint16_t)atoi(port));
  int code = 0;
  for (int rail = 0; rail < rails && code == 0; ++rail) {
    sockets[rail] = new_socket();
    code = connect(sockets[rail], (struct sockaddr*)&address, sizeof address);
  }
  return code;
}

static const char* start(int* argc, char*** argv, struct loop_rank* self) {
  (void)argc;
  (void)argv;
  const char* rank = getenv("THESEUS_BENCH_RANK");
  const char* count = getenv("THESEUS_BENCH_RAILS");
  const char* link = getenv("THESEUS_BENCH_ID");
  rails = count == NULL ? 0 : atoi(count);
  if (rank == NULL || link == NULL || rails < 1 || rails > kMaxRails) {
    return "THESEUS_BENCH_RANK, THESEUS_BENCH_ID and THESEUS_BENCH_RAILS (1 to 8) must be set";
  }
  self->rank = atoi(rank);
  self->ranks = 2;
  const struct sockaddr_in loopback = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
  if ((self->rank == 0 ? accept_all(link, loopback) : connect_all(link, loopback)) != 0) {
    return "the two ranks cannot connect";
  }
  return NULL;
}

// One direction of one socket.
struct flow {
  char* at;
  size_t left;
};

// 0 unless the connection has ended.
static int advance(int socket, struct flow* flow, int sending) {
  if (flow->left == 0) {
    return 0;
  }
  size_t bytes = flow->left < kPiece ? flow->left : kPiece;
  ssize_t done = sending ? send(socket, flow->at, bytes, MSG_DONTWAIT | MSG_NOSIGNAL)
                         : recv(socket, flow->at, bytes, MSG_DONTWAIT);
  if (done <= 0) {
    return done < 0 && (errno == EAGAIN || errno == EINTR) ? 0 : 1;
  }
  flow->at += done;
  flow->left -= (size_t)done;
  return 0;
}

static struct flow share_of(void* data, size_t bytes, int rail) {
  size_t parts = bytes < kSmallestStriped ? 1 : (size_t)rails;
  size_t begin = bytes * (size_t)rail / parts;
  return (struct flow){(char*)data + begin, (size_t)rail < parts ? bytes * (size_t)(rail + 1) / parts - begin : 0};
}

static int exchange(void* out, size_t out_bytes, void* in, size_t in_bytes) {
  struct flow sends[kMaxRails];
  struct flow receives[kMaxRails];
  for (int rail = 0; rail < rails; ++rail) {
    sends[rail] = share_of(out, out_bytes, rail);
    receives[rail] = share_of(in, in_bytes, rail);
  }
  for (size_t left = 1; left > 0;) {
    left = 0;
    for (int rail = 0; rail < rails; ++rail) {
      if (advance(sockets[rail], &sends[rail], 1) != 0 || advance(sockets[rail], &receives[rail], 0) != 0) {
        return 1;
      }
      left += sends[rail].left + receives[rail].left;
    }
  }
  return 0;
}

static int run(struct loop_rank* self, enum loop_collective collective, size_t elements) {
  size_t bytes = elements * sizeof(float);
  if (collective == LOOP_BROADCAST) {
    return exchange(self->buffer, self->rank == 0 ? bytes : 0, self->buffer, self->rank == 0 ? 0 : bytes);
  }
  return exchange(self->buffer, bytes, self->output, bytes);
}

static int maximum(struct loop_rank* self, double* value) {
  (void)self;
  double other = 0;
  int code = exchange(value, sizeof *value, &other, sizeof other);
  *value = other > *value ? other : *value;
  return code;
}

static int barrier(struct loop_rank* self) {
  double nothing = 0;
  return maximum(self, &nothing);
}

static void* allocate(size_t bytes) {
  void* memory = NULL;
  return posix_memalign(&memory, 4096, bytes) == 0 ? memory : NULL;
}

static void stop(struct loop_rank* self) { (void)self; }

static size_t scattered_at(const struct loop_rank* self, size_t elements) { return (size_t)self->rank * elements; }

int main(int argc, char** argv) {
  const struct loop_library library = {start, allocate, run, barrier, maximum, stop, scattered_at};
  return loop_main(&library, argc, argv);
}
