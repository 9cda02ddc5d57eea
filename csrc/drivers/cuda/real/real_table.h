// The functions of libcuda.so.1, loaded by name. Types and numbers are those of NVIDIA's cuda.h, which no build needs.
#pragma once

#include <cstddef>
#include <string>

#include "base/result.h"

namespace theseus::cuda {

using CUresult = int;
using CUdevice = int;
using CUdeviceptr = unsigned long long;
using CUcontext = struct CUctx_st*;
using CUmodule = struct CUmod_st*;
using CUfunction = struct CUfunc_st*;
using CUstream = struct CUstream_st*;
using CUevent = struct CUevent_st*;
struct CUuuid {
  char bytes[16];
};
struct CUipcMemHandle {
  char reserved[64];
};

using CUmemHandle = unsigned long long;
struct CUmemLocation {
  int type;
  int id;
};
struct CUmemAllocationProp {
  int type;
  int handle_types;
  CUmemLocation location;
  void* windows_only = nullptr;
  unsigned char compression = 0;
  unsigned char rdma_capable = 0;
  unsigned char reserved[6] = {};
};
struct CUmemAccessDesc {
  CUmemLocation location;
  int flags;
};
static_assert(sizeof(CUmemAllocationProp) == 32 && sizeof(CUmemAccessDesc) == 12);

struct CUlaunchAttribute {
  int id;
  alignas(8) int value[16];
};
struct CUlaunchConfig {
  unsigned grid[3];
  unsigned block[3];
  unsigned shared_bytes;
  CUstream stream;
  CUlaunchAttribute* attributes;
  unsigned attribute_count;
};
static_assert(sizeof(CUlaunchAttribute) == 72 && sizeof(CUlaunchConfig) == 56);

using CUgreenCtx = struct CUgreenCtx_st*;
struct CUdevResource {
  int type;
  int internal[23];
  int multiprocessors;
  int others[103];  // more than any release has
};

// CUDA 11.4 (driver R470): the oldest that has all functions in the list.
inline constexpr int kDriverVersion = 11040;

enum : CUresult {
  kCudaSuccess = 0,
  kCudaOutOfMemory = 2,
  kCudaStubLibrary = 34,
  kCudaNoDevice = 100,
  kCudaInvalidContext = 201,
  kCudaNoBinaryForGpu = 209,
  kCudaUnsupportedPtx = 222,
  kCudaNotFound = 500,
  kCudaNotReady = 600,
  kCudaPeerAccessAlreadyEnabled = 704,
};

struct DriverTable {
#define DRIVER_FUNCTION(name, symbol, arguments) CUresult(*name) arguments = nullptr;
#include "drivers/cuda/real_functions.def"
#define DRIVER_FUNCTION(name, symbol, arguments) CUresult(*name) arguments = nullptr;
#include "drivers/cuda/real_mapping_functions.def"
  bool maps_memory = false;  // the second list is complete
  // Null before CUDA 12, which brought memory synchronisation domains.
  CUresult (*cuLaunchKernelEx)(const CUlaunchConfig*, CUfunction, void**, void**) = nullptr;
  // Null before CUDA 11.7.
  CUresult (*cuMemGetHandleForAddressRange)(void*, CUdeviceptr, size_t, int, unsigned long long) = nullptr;
  // Null before CUDA 12.5, which brought the streams of green contexts.
  CUresult (*cuStreamGetCtx)(CUstream, CUcontext*, CUgreenCtx*) = nullptr;
  CUresult (*cuGreenCtxGetDevResource)(CUgreenCtx, CUdevResource*, int) = nullptr;
  int version = 0;  // of the driver: 12040 is CUDA 12.4

  // "cannot X: out of memory (CUDA_ERROR_OUT_OF_MEMORY)", as UnhandledCudaError.
  Status error(const std::string& what, CUresult result) const;
};

// Loads and initialises the driver in `library`. UnhandledCudaError, with the way out, for: no driver, a driver that is
// too old, no device, or the driver's own error.
Result<DriverTable> load_driver(const std::string& library);

}  // namespace theseus::cuda
