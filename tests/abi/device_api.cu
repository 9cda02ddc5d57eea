// Uses NCCL's device API in the ways that programs such as nccl-tests do. It is only compiled.
#include <nccl.h>
#include <nccl_device.h>

#if !defined(__CUDA_FP8_TYPES_EXIST__) || !defined(__CUDA_BF16_TYPES_EXIST__)
#error "programs expect nccl.h to bring CUDA's number types"
#endif

static_assert(sizeof(ncclDevComm) >= 248);
static_assert(offsetof(ncclDevComm, lsaSize) == 24 && offsetof(ncclDevComm, lsaMultimem) == 72);
static_assert(offsetof(ncclDevComm, ginContextCount) == 152 && offsetof(ncclDevComm, worldGinBarrier) == 192);
static_assert(offsetof(ncclDevCommRequirements, cftBarrierCount) == 112);
static_assert(sizeof(ncclDevResourceRequirements) == 56 && sizeof(ncclTeamRequirements) == 32);

template <class T>
__global__ void inside_a_host(ncclWindow_t window, size_t count, struct ncclDevComm comm) {
  ncclCoopCta block;
  ncclLsaBarrierSession<ncclCoopCta> plain{block, comm, ncclTeamLsa(comm), comm.lsaBarrier, blockIdx.x};
  ncclLsaBarrierSession<ncclCoopCta> multimem{ncclCoopCta(), comm, ncclTeamTagLsa(), blockIdx.x, true};
  plain.sync(block, cuda::memory_order_acquire);
  T* const own = static_cast<T*>(ncclGetLocalPointer(window, 0));
  *own = *static_cast<T*>(ncclGetLsaPointer(window, 0, comm.rank % comm.nRanks));
  *own += *static_cast<T*>(ncclGetLsaMultimemPointer(window, 0, comm));
  ncclLsaReduceSumCopy<T, ncclCoopCta, size_t>(block, window, 0, window, 0, count, comm);
  const ncclMultimemHandle handle = comm.lsaMultimem;
  ncclMultimemReduceSumCopy<T, ncclCoopCta, size_t, 2>(block, window, 0, handle, window, 0, handle, count);
  ncclCoopWarpSpan warps(0, 2, 1);
  if (warps.thread_rank() == 0) ncclLocalCopy(warps, own, 1, own + count, 0, count);
  warps.sync();
  multimem.sync(block, cuda::memory_order_release);
}

__global__ void between_hosts(ncclWindow_t window, size_t bytes, ncclDevComm comm) {
  const int context = min(gridDim.x, comm.ginContextCount) - 1;
  const unsigned int signal = blockIdx.x;
  ncclGin gin{comm, context};
  const uint64_t before = gin.readSignal(signal);
  ncclBarrierSession<ncclCoopCta> all{ncclCoopCta(), ncclTeamTagWorld(), gin, blockIdx.x};
  ncclGinBarrierSession<ncclCoopCta> network{ncclCoopCta(), gin, ncclTeamTagWorld(), blockIdx.x};
  all.sync(ncclCoopCta(), cuda::memory_order_relaxed, ncclGinFenceLevel::Relaxed);
  const ncclTeam rail = ncclTeamRail(comm);
  gin.put(ncclTeamWorld(comm), rail.rank, window, 0, window, bytes, bytes, ncclGin_SignalInc{signal});
  gin.signal(rail, 0, ncclGin_WeakSignalInc{signal});
  gin.increaseSignalShadow(signal, 1);
  gin.waitSignalMeetShadow(ncclCoopThread(), signal);
  gin.waitSignal(ncclCoopCta(), signal, before + 1);
  gin.flush(ncclCoopCta());
  network.sync(ncclCoopCta(), cuda::memory_order_release, ncclGinFenceLevel::None);
}

ncclResult_t launch(ncclComm_t comm, ncclWindow_t window) {
  ncclCommProperties properties = NCCL_COMM_PROPERTIES_INITIALIZER;
  ncclDevCommRequirements wanted = NCCL_DEV_COMM_REQUIREMENTS_INITIALIZER;
  if (const ncclResult_t asked = ncclCommQueryProperties(comm, &properties); asked != ncclSuccess) return asked;
  wanted.lsaBarrierCount = wanted.barrierCount = wanted.worldGinBarrierCount = ncclTeamLsa(comm).nRanks;
  wanted.ginSignalCount = ncclTeamRankToWorld(comm, ncclTeamRail(comm), 0);
  wanted.lsaMultimem = properties.multimemSupport;
  wanted.ginConnectionType = NCCL_GIN_CONNECTION_FULL;
  ncclDevComm device;
  if (const ncclResult_t made = ncclDevCommCreate(comm, &wanted, &device); made != ncclSuccess) return made;
  inside_a_host<float><<<1, 64>>>(window, 1, device);
  between_hosts<<<1, 64>>>(window, 4, device);
  return ncclDevCommDestroy(comm, &device);
}
