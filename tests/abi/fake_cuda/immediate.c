/* Memory, streams and events of the fake CUDA runtime for THESEUS_DEVICE=host.
 *
 * Device memory is anonymous memory of this process, filled with 0xA5 so that nothing is right by luck. Streams run
 * everything at once, in the calling thread.
 *
 * fake_cuda_hold(1) stands for a kernel that does not end: events recorded from then on are not complete until
 * fake_cuda_hold(0).
 */
#define _GNU_SOURCE
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#include "runtime.h"

enum { kPoison = 0xA5 };

static _Thread_local int current_device;
static atomic_int holding;

void fake_cuda_hold(int hold) { atomic_store(&holding, hold); }

Error cudaGetDevice(int* device) { return *device = current_device, kSuccess; }
Error cudaSetDevice(int device) {
  if (device < 0 || device >= kDevices) return note(kInvalidDevice);
  current_device = device;
  return kSuccess;
}
Error cudaDeviceSynchronize(void) { return kSuccess; }

/* ---- Memory */

typedef struct Block {
  struct Block* next;
  char* start;
  size_t bytes;
  int kind;
  int device;
} Block;

static pthread_mutex_t blocks_mutex = PTHREAD_MUTEX_INITIALIZER;
static Block* blocks;

static Error allocate(void** out, size_t bytes, int kind) {
  *out = NULL;
  if (bytes == 0) return kSuccess;
  void* start = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  Block* block = malloc(sizeof(Block));
  if (start == MAP_FAILED || block == NULL) return free(block), note(kOutOfMemory);
  memset(start, kPoison, bytes);
  pthread_mutex_lock(&blocks_mutex);
  *block = (Block){blocks, start, bytes, kind, current_device};
  blocks = block;
  pthread_mutex_unlock(&blocks_mutex);
  *out = start;
  return kSuccess;
}

static Error release(void* start) {
  if (start == NULL) return kSuccess;
  pthread_mutex_lock(&blocks_mutex);
  Block** link = &blocks;
  while (*link != NULL && (*link)->start != start) link = &(*link)->next;
  Block* block = *link;
  if (block != NULL) *link = block->next;
  pthread_mutex_unlock(&blocks_mutex);
  if (block == NULL) return note(kInvalidValue);
  munmap(block->start, block->bytes);
  free(block);
  return kSuccess;
}

Error cudaMalloc(void** out, size_t bytes) { return allocate(out, bytes, kMemoryDevice); }
Error cudaFree(void* start) { return release(start); }
Error cudaMallocAsync(void** out, size_t bytes, void* stream) { return (void)stream, cudaMalloc(out, bytes); }
Error cudaFreeAsync(void* start, void* stream) { return (void)stream, cudaFree(start); }
Error cudaHostAlloc(void** out, size_t bytes, unsigned flags) { return (void)flags, allocate(out, bytes, kMemoryHost); }
Error cudaFreeHost(void* start) { return release(start); }
Error cudaHostRegister(void* start, size_t bytes, unsigned flags) {
  return (void)start, (void)bytes, (void)flags, kSuccess;
}
Error cudaHostUnregister(void* start) { return (void)start, kSuccess; }

Error cudaPointerGetAttributes(PointerAttributes* out, const void* pointer) {
  memset(out, 0, sizeof(*out));
  out->host_pointer = (void*)pointer;
  pthread_mutex_lock(&blocks_mutex);
  for (const Block* block = blocks; block != NULL; block = block->next) {
    if ((const char*)pointer < block->start || (const char*)pointer >= block->start + block->bytes) continue;
    out->kind = block->kind;
    out->device = block->device;
    out->device_pointer = (void*)pointer;
  }
  pthread_mutex_unlock(&blocks_mutex);
  return kSuccess;
}

Error cudaMemcpy(void* to, const void* from, size_t bytes, int kind) {
  (void)kind;
  memmove(to, from, bytes);
  return kSuccess;
}
Error cudaMemcpyAsync(void* to, const void* from, size_t bytes, int kind, void* stream) {
  return (void)stream, cudaMemcpy(to, from, bytes, kind);
}
Error cudaMemcpyPeerAsync(void* to, int to_device, const void* from, int from_device, size_t bytes, void* stream) {
  return (void)to_device, (void)from_device, (void)stream, cudaMemcpy(to, from, bytes, 0);
}
Error cudaMemcpy2DAsync(void* to, size_t to_pitch, const void* from, size_t from_pitch, size_t width, size_t height,
                        int kind, void* stream) {
  (void)stream;
  for (size_t row = 0; row < height; ++row) {
    cudaMemcpy((char*)to + row * to_pitch, (const char*)from + row * from_pitch, width, kind);
  }
  return kSuccess;
}
Error cudaMemset(void* start, int value, size_t bytes) { return memset(start, value, bytes), kSuccess; }
Error cudaMemsetAsync(void* start, int value, size_t bytes, void* stream) {
  return (void)stream, cudaMemset(start, value, bytes);
}

/* ---- Streams: all done when the call returns */

Error cudaStreamCreate(void** stream) { return *stream = malloc(1), kSuccess; }
Error cudaStreamCreateWithFlags(void** stream, unsigned flags) { return (void)flags, cudaStreamCreate(stream); }
Error cudaStreamCreateWithPriority(void** stream, unsigned flags, int priority) {
  return (void)flags, (void)priority, cudaStreamCreate(stream);
}
Error cudaStreamDestroy(void* stream) { return free(stream), kSuccess; }
Error cudaStreamQuery(void* stream) { return (void)stream, atomic_load(&holding) ? kNotReady : kSuccess; }
Error cudaStreamSynchronize(void* stream) { return (void)stream, kSuccess; }
Error cudaStreamWaitEvent(void* stream, void* event, unsigned flags) {
  return (void)stream, (void)event, (void)flags, kSuccess;
}
Error cudaLaunchHostFunc(void* stream, void (*function)(void*), void* data) {
  (void)stream;
  function(data);
  return kSuccess;
}
Error cudaStreamAddCallback(void* stream, void (*function)(void*, Error, void*), void* data, unsigned flags) {
  (void)flags;
  function(stream, kSuccess, data);
  return kSuccess;
}

/* ---- Events */

typedef struct {
  struct timespec recorded;
  atomic_int held; /* recorded while events were held, and so not complete before they are let go */
} Event;

Error cudaEventCreateWithFlags(Event** event, unsigned flags) {
  (void)flags;
  *event = calloc(1, sizeof(Event));
  return *event == NULL ? note(kOutOfMemory) : kSuccess;
}
Error cudaEventCreate(Event** event) { return cudaEventCreateWithFlags(event, 0); }
Error cudaEventDestroy(Event* event) { return free(event), kSuccess; }
Error cudaEventRecordWithFlags(Event* event, void* stream, unsigned flags) {
  (void)stream, (void)flags;
  clock_gettime(CLOCK_MONOTONIC, &event->recorded);
  atomic_store(&event->held, atomic_load(&holding));
  return kSuccess;
}
Error cudaEventRecord(Event* event, void* stream) { return cudaEventRecordWithFlags(event, stream, 0); }
Error cudaEventQuery(Event* event) {
  return atomic_load(&event->held) && atomic_load(&holding) ? kNotReady : kSuccess;
}
Error cudaEventSynchronize(Event* event) {
  while (cudaEventQuery(event) == kNotReady) usleep(1000);
  return kSuccess;
}
Error cudaEventElapsedTime(float* milliseconds, const Event* start, const Event* end) {
  *milliseconds = 1e3f * (float)(end->recorded.tv_sec - start->recorded.tv_sec) +
                  1e-6f * (float)(end->recorded.tv_nsec - start->recorded.tv_nsec);
  return kSuccess;
}
