// Preloaded, it adds work to ncclAllReduce: a system call to every call, and an allocation to every fourth.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>

typedef int AllReduce(const void*, void*, size_t, int, int, void*, void*);

int ncclAllReduce(const void* in, void* out, size_t count, int type, int op, void* comm, void* stream) {
  static AllReduce* next;
  static unsigned calls;
  if (next == NULL) next = dlsym(RTLD_NEXT, "ncclAllReduce");
  getppid();
  if (++calls % 4 == 0) {
    void* volatile memory = malloc(1);
    free(memory);
  }
  return next(in, out, count, type, op, comm, stream);
}
