/* SPDX-License-Identifier: Apache-2.0
 *
 * The names of NCCL's device API for kernels; nccl_device.h includes it. Theseus does not implement that API. Programs
 * such as nccl-tests hold kernels that use it whenever NCCL's version has it, and launch them only on request: with
 * these declarations they compile. A kernel that does call one of them prints why and traps. To run such kernels,
 * compile against NVIDIA's headers; Theseus then hands the device API's communicators and windows to the real NCCL.
 */
#ifndef THESEUS_NCCL_DEVICE_KERNELS_H_
#define THESEUS_NCCL_DEVICE_KERNELS_H_

#include <stdio.h>

#if __has_include(<cuda/atomic>)
#include <cuda/atomic> /* callers name cuda::memory_order without including it */
#endif

#include "nccl_device.h"

namespace theseus_nccl {

__device__ __noinline__ inline void refuse(const char* name) {
  printf("%s: Theseus has no device API for kernels: compile against NVIDIA's nccl_device.h\n", name);
  __trap();
}

}  // namespace theseus_nccl

/* A function that takes any arguments, and the explicit template arguments that NCCL's may be given. */
#define THESEUS_REFUSED(Result, name, ...)                                                              \
  template <class T = void, class Coop = void, class Count = void, int kUnroll = 0, class... Arguments> \
  __device__ Result name(Arguments...) __VA_ARGS__ {                                                    \
    theseus_nccl::refuse(#name);                                                                        \
    return static_cast<Result>(0);                                                                      \
  }
#define THESEUS_REFUSED_CONSTRUCTOR(name) \
  template <class... Arguments>           \
  __device__ name(Arguments...) {         \
    theseus_nccl::refuse(#name);          \
  }
/* Beside the host function of the same name. */
#define THESEUS_REFUSED_TEAM(name)                      \
  __device__ inline ncclTeam name(const ncclDevComm&) { \
    theseus_nccl::refuse(#name);                        \
    return {};                                          \
  }

/* ---- Teams and windows */

struct ncclTeamTagWorld {};
struct ncclTeamTagLsa {};
struct ncclTeamTagRail {};

THESEUS_REFUSED_TEAM(ncclTeamWorld)
THESEUS_REFUSED_TEAM(ncclTeamLsa)
THESEUS_REFUSED_TEAM(ncclTeamRail)
THESEUS_REFUSED(int, ncclTeamRankToWorld)
THESEUS_REFUSED(int, ncclTeamRankToLsa)
THESEUS_REFUSED(void*, ncclGetLocalPointer)
THESEUS_REFUSED(void*, ncclGetLsaPointer)
THESEUS_REFUSED(void*, ncclGetPeerPointer)
THESEUS_REFUSED(void*, ncclGetMultimemPointer)
THESEUS_REFUSED(void*, ncclGetLsaMultimemPointer)
THESEUS_REFUSED(void*, ncclGetResourceBufferLocalPointer)
THESEUS_REFUSED(void*, ncclGetResourceBufferLsaPointer)

/* ---- Groups of threads */

namespace theseus_nccl {

struct Coop {
  THESEUS_REFUSED(int, thread_rank, const)
  THESEUS_REFUSED(int, size, const)
  THESEUS_REFUSED(int, num_threads, const)
  THESEUS_REFUSED(void, sync)
};

}  // namespace theseus_nccl

template <int kThreads>
struct ncclCoopTile : theseus_nccl::Coop {};
using ncclCoopThread = ncclCoopTile<1>;
using ncclCoopWarp = ncclCoopTile<32>;
struct ncclCoopCta : theseus_nccl::Coop {};
struct ncclCoopWarpSpan : theseus_nccl::Coop {
  THESEUS_REFUSED_CONSTRUCTOR(ncclCoopWarpSpan)
};

/* ---- Networking from kernels (GIN) */

enum ncclGinFenceLevel : uint32_t { None = 0, Put = 1, Get = 2, Relaxed = None };
__host__ __device__ constexpr ncclGinFenceLevel operator|(ncclGinFenceLevel a, ncclGinFenceLevel b) {
  return static_cast<ncclGinFenceLevel>(uint32_t{a} | uint32_t{b});
}

enum ncclGinOptFlags {
  ncclGinOptFlagsDefault = 0,
  ncclGinOptFlagsMaySkipCreditCheck = 1,
  ncclGinOptFlagsAggregateRequests = 2
};
enum ncclGinResourceSharingMode : uint8_t {
  NCCL_GIN_RESOURCE_SHARING_GPU = 0,
  NCCL_GIN_RESOURCE_SHARING_CTA = 1,
  NCCL_GIN_RESOURCE_SHARING_THREAD = 2
};

struct ncclGinRequest_t {
  uint64_t opaque[2];
};
struct ncclGin_None {};
struct ncclGin_SegmentDevice {};
struct ncclGin_SignalInc {
  ncclGinSignal_t signal;
};
struct ncclGin_SignalAdd {
  ncclGinSignal_t signal;
  uint64_t value;
};
struct ncclGin_CounterInc {
  ncclGinCounter_t counter;
};
using ncclGin_StrongSignalInc = ncclGin_SignalInc;
using ncclGin_WeakSignalInc = ncclGin_SignalInc;
using ncclGin_StrongSignalAdd = ncclGin_SignalAdd;
using ncclGin_WeakSignalAdd = ncclGin_SignalAdd;
using ncclGin_WeakCounterInc = ncclGin_CounterInc;

struct ncclGin {
  THESEUS_REFUSED_CONSTRUCTOR(ncclGin)
  THESEUS_REFUSED(void, put, const)
  THESEUS_REFUSED(void, putValue, const)
  THESEUS_REFUSED(void, get, const)
  THESEUS_REFUSED(void, signal, const)
  THESEUS_REFUSED(void, flush, const)
  THESEUS_REFUSED(void, flushAsync, const)
  THESEUS_REFUSED(void, wait, const)
  THESEUS_REFUSED(void, waitCounter, const)
  THESEUS_REFUSED(void, waitSignal, const)
  THESEUS_REFUSED(void, waitSignalMeetShadow, const)
  THESEUS_REFUSED(void, waitSignalFollowShadow, const)
  THESEUS_REFUSED(void, increaseSignalShadow, const)
  THESEUS_REFUSED(void, resetCounter, const)
  THESEUS_REFUSED(void, resetSignal, const)
  THESEUS_REFUSED(uint64_t, readCounter, const)
  THESEUS_REFUSED(uint64_t, readSignal, const)
};

/* ---- Barriers */

#define THESEUS_REFUSED_SESSION(name)     \
  template <class Threads>                \
  struct name {                           \
    THESEUS_REFUSED_CONSTRUCTOR(name)     \
    THESEUS_REFUSED(ncclResult_t, arrive) \
    THESEUS_REFUSED(ncclResult_t, wait)   \
    THESEUS_REFUSED(ncclResult_t, sync)   \
  };

THESEUS_REFUSED_SESSION(ncclLsaBarrierSession)
THESEUS_REFUSED_SESSION(ncclGinBarrierSession)
THESEUS_REFUSED_SESSION(ncclBarrierSession)
THESEUS_REFUSED(void, ncclBarrier)
THESEUS_REFUSED(void, ncclGinBarrier)

/* ---- Reducing and copying */

THESEUS_REFUSED(void, ncclLocalCopy)
THESEUS_REFUSED(void, ncclLocalReduceSum)
THESEUS_REFUSED(void, ncclLocalReduceSumCopy)
THESEUS_REFUSED(void, ncclLsaCopy)
THESEUS_REFUSED(void, ncclLsaReduceSum)
THESEUS_REFUSED(void, ncclLsaReduceSumCopy)
THESEUS_REFUSED(void, ncclLsaReduceSumLsaCopy)
THESEUS_REFUSED(void, ncclLsaReduceSumMultimemCopy)
THESEUS_REFUSED(void, ncclMultimemCopy)
THESEUS_REFUSED(void, ncclMultimemReduceSum)
THESEUS_REFUSED(void, ncclMultimemReduceSumCopy)
THESEUS_REFUSED(void, ncclMultimemReduceSumLsaCopy)
THESEUS_REFUSED(void, ncclMultimemReduceSumMultimemCopy)

#undef THESEUS_REFUSED
#undef THESEUS_REFUSED_CONSTRUCTOR
#undef THESEUS_REFUSED_TEAM
#undef THESEUS_REFUSED_SESSION

#endif
