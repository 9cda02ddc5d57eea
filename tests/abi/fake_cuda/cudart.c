/* A CUDA runtime for tests on machines without a GPU: what PyTorch's NCCL path needs of libcudart. Memory, streams and
 * events come from one of two files: immediate.c or emulated.cc.
 *
 * PyTorch's kernels do not run: a launch is counted and succeeds, and tests assert that the count did not move
 * (fake_cuda_launches), so no result depends on one. What is not here returns cudaErrorNotSupported; build.py makes
 * those from what the installed torch needs.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdatomic.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#include "runtime.h"

typedef struct { unsigned x, y, z; } Dim3;

static _Thread_local Error last_error;
static atomic_long launches;

Error note(Error error) {
  if (error != kSuccess) last_error = error;
  return error;
}

/* ---- What tests ask */

long fake_cuda_launches(void) { return atomic_load(&launches); }

/* ---- Errors and versions */

Error cudaGetLastError(void) {
  const Error error = last_error;
  last_error = kSuccess;
  return error;
}
Error cudaPeekAtLastError(void) { return last_error; }
const char* cudaGetErrorName(Error error) { return error == kSuccess ? "cudaSuccess" : "cudaErrorOfTheFakeRuntime"; }
const char* cudaGetErrorString(Error error) {
  switch (error) {
    case kSuccess: return "no error";
    case kInvalidValue: return "invalid argument (fake CUDA runtime)";
    case kOutOfMemory: return "out of memory (fake CUDA runtime)";
    case kNotReady: return "device not ready (fake CUDA runtime)";
    case kNotSupported: return "the fake CUDA runtime of the tests does not have this";
    default: return "unknown error (fake CUDA runtime)";
  }
}
Error cudaDriverGetVersion(int* version) { return *version = 1000 * FAKE_CUDA_MAJOR, kSuccess; }
Error cudaRuntimeGetVersion(int* version) { return *version = 1000 * FAKE_CUDA_MAJOR, kSuccess; }
Error cudaGetDriverEntryPointByVersion(const char* symbol, void** function, unsigned version, unsigned long long flags,
                                       int* status) {
  (void)version, (void)flags;
  *function = dlsym(RTLD_DEFAULT, symbol);
  if (status != NULL) *status = *function == NULL;
  return *function == NULL ? note(kNotSupported) : kSuccess;
}

/* ---- Devices */

/* cudaDeviceProp of CUDA 13 up to the last member that PyTorch reads; those between are left zero. */
typedef struct {
  char name[256];
  char uuid[16];
  char luid[8];
  unsigned luid_mask;
  size_t total_memory;
  size_t shared_per_block;
  int registers_per_block;
  int warp_size;
  size_t pitch;
  int threads_per_block;
  int threads_dim[3];
  int grid_size[3];
  size_t constant_memory;
  int major, minor;
  size_t texture[2];
  int multiprocessors;
  int rest[128];
} Properties;

Error cudaGetDeviceProperties(Properties* out, int device) {
  if (device < 0 || device >= kDevices) return note(kInvalidDevice);
  memset(out, 0, sizeof(Properties));
  strcpy(out->name, "fake CUDA device of the tests");
  memset(out->uuid, device + 1, sizeof(out->uuid));
  out->total_memory = (size_t)4 << 30;
  out->shared_per_block = 48 << 10;
  out->registers_per_block = 65536;
  out->warp_size = 32;
  out->threads_per_block = 1024;
  for (int i = 0; i < 3; ++i) out->threads_dim[i] = 1024, out->grid_size[i] = 65535;
  out->major = 8;
  out->multiprocessors = 4;
  return kSuccess;
}
Error cudaGetDeviceCount(int* count) { return *count = kDevices, kSuccess; }
Error cudaDeviceGetAttribute(int* value, int attribute, int device) {
  enum { kMultiprocessors = 16, kMajor = 75 };
  (void)device;
  *value = attribute == kMultiprocessors ? 4 : attribute == kMajor ? 8 : 0;
  return kSuccess;
}
Error cudaDeviceGetPCIBusId(char* out, int length, int device) {
  static const char kId[] = "0000:00:00.0";
  if (length < (int)sizeof(kId)) return note(kInvalidValue);
  memcpy(out, kId, sizeof(kId));
  out[6] = (char)('0' + device);
  return kSuccess;
}
Error cudaDeviceCanAccessPeer(int* can, int device, int peer) { return *can = device != peer, kSuccess; }
Error cudaDeviceEnablePeerAccess(int peer, unsigned flags) { return (void)peer, (void)flags, kSuccess; }
Error cudaDeviceGetStreamPriorityRange(int* least, int* greatest) { return *least = 0, *greatest = -5, kSuccess; }
Error cudaMemGetInfo(size_t* available, size_t* total) {
  *available = *total = (size_t)4 << 30;
  return kSuccess;
}

/* ---- Streams: all alike, and none is captured */

Error cudaStreamGetPriority(void* stream, int* priority) { return (void)stream, *priority = 0, kSuccess; }
Error cudaStreamIsCapturing(void* stream, int* status) { return (void)stream, *status = 0, kSuccess; }
Error cudaStreamGetCaptureInfo(void* stream, int* status, unsigned long long* id, void** graph, void** dependencies,
                               void** edges, size_t* count) {
  (void)stream, (void)id, (void)graph, (void)dependencies, (void)edges, (void)count;
  *status = 0;
  return kSuccess;
}
Error cudaThreadExchangeStreamCaptureMode(int* mode) { return (void)mode, kSuccess; }

/* ---- Kernels: registered, launched, never run */

static Error count_launch(void) {
  atomic_fetch_add(&launches, 1);
  return kSuccess;
}

void** __cudaRegisterFatBinary(void* image) {
  (void)image;
  return calloc(1, sizeof(void*));
}
void __cudaRegisterFatBinaryEnd(void** handle) { (void)handle; }
void __cudaUnregisterFatBinary(void** handle) { free(handle); }
void __cudaRegisterFunction(void** handle, const char* host, char* device, const char* name, int limit, void* a,
                            void* b, void* c, void* d, int* e) {
  (void)handle, (void)host, (void)device, (void)name, (void)limit, (void)a, (void)b, (void)c, (void)d, (void)e;
}
void __cudaRegisterVar(void** handle, char* host, char* device, const char* name, int external, size_t bytes, int fixed,
                       int global) {
  (void)handle, (void)host, (void)device, (void)name, (void)external, (void)bytes, (void)fixed, (void)global;
}
unsigned __cudaPushCallConfiguration(Dim3 grid, Dim3 block, size_t shared, void* stream) {
  return (void)grid, (void)block, (void)shared, (void)stream, 0;
}
Error __cudaPopCallConfiguration(Dim3* grid, Dim3* block, size_t* shared, void** stream) {
  *grid = *block = (Dim3){1, 1, 1};
  *shared = 0;
  *stream = NULL;
  return kSuccess;
}
char __cudaInitModule(void** handle) { return (void)handle, 1; }
Error __cudaGetKernel(void** kernel, const void* function) { return *kernel = (void*)function, kSuccess; }
Error __cudaLaunchKernel(void* kernel, Dim3 grid, Dim3 block, void** arguments, size_t shared, void* stream) {
  (void)kernel, (void)grid, (void)block, (void)arguments, (void)shared, (void)stream;
  return count_launch();
}
Error cudaLaunchKernel(const void* kernel, Dim3 grid, Dim3 block, void** arguments, size_t shared, void* stream) {
  (void)kernel, (void)grid, (void)block, (void)arguments, (void)shared, (void)stream;
  return count_launch();
}
Error cudaLaunchKernelExC(const void* config, const void* kernel, void** arguments) {
  (void)config, (void)kernel, (void)arguments;
  return count_launch();
}
Error cudaLaunchCooperativeKernel(const void* kernel, Dim3 grid, Dim3 block, void** arguments, size_t shared,
                                  void* stream) {
  return cudaLaunchKernel(kernel, grid, block, arguments, shared, stream);
}
Error cudaFuncSetAttribute(const void* kernel, int attribute, int value) {
  return (void)kernel, (void)attribute, (void)value, kSuccess;
}
Error cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks_out, const void* kernel, int threads,
                                                             size_t shared, unsigned flags) {
  (void)kernel, (void)threads, (void)shared, (void)flags;
  *blocks_out = 1;
  return kSuccess;
}
Error cudaOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks_out, const void* kernel, int threads, size_t shared) {
  return cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(blocks_out, kernel, threads, shared, 0);
}
