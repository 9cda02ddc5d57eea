// The collectives, plain and with options. On host memory the stream is ignored: a call returns when it is done.
#include <string>

#include "nccl_api/api.h"
#include "nccl_api/calls.h"
#include "nccl_api/config.h"

namespace theseus::nccl_api {
namespace {

// Options first: a call whose options are refused must not run. `arguments` are those of run_collective.
template <class... Arguments>
ncclResult_t run_configured(const char* function, Collective collective, const ncclCollConfig_t* config,
                            Arguments... arguments) {
  Result<CallOptions> options = read_call_config(function, config);
  if (!options.ok()) return note_group_error(fail(options.status()));
  options->exchanges_in_place = collective == Collective::AllToAll;
  const bool matter = config != nullptr || options->exchanges_in_place;
  return run_collective({function, collective, matter ? &*options : nullptr}, arguments...);
}

}  // namespace

ncclResult_t refuse_call(const char* function, ncclComm_t comm, int datatype) {
  if (usable(comm) == nullptr) return note_group_error(refuse_handle(function, comm));
  return note_group_error(invalid_argument(
      function, "datatype " + std::to_string(datatype) + " is unknown: 0 (int8) to 11 (float8e5m2) are"));
}

ncclResult_t ncclAllReduce(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t stream) noexcept {
  return run_collective({"ncclAllReduce", Collective::AllReduce}, sendbuff, recvbuff, count, datatype, op, 0, comm,
                        stream);
}

ncclResult_t ncclBroadcast(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype, int root,
                           ncclComm_t comm, cudaStream_t stream) noexcept {
  return run_collective({"ncclBroadcast", Collective::Broadcast}, sendbuff, recvbuff, count, datatype, 0, root, comm,
                        stream);
}

ncclResult_t ncclBcast(void* buff, size_t count, ncclDataType_t datatype, int root, ncclComm_t comm,
                       cudaStream_t stream) noexcept {
  return run_collective({"ncclBcast", Collective::Broadcast}, buff, buff, count, datatype, 0, root, comm, stream);
}

ncclResult_t ncclReduce(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype, ncclRedOp_t op,
                        int root, ncclComm_t comm, cudaStream_t stream) noexcept {
  return run_collective({"ncclReduce", Collective::Reduce}, sendbuff, recvbuff, count, datatype, op, root, comm,
                        stream);
}

ncclResult_t ncclAllGather(const void* sendbuff, void* recvbuff, size_t sendcount, ncclDataType_t datatype,
                           ncclComm_t comm, cudaStream_t stream) noexcept {
  return run_collective({"ncclAllGather", Collective::AllGather}, sendbuff, recvbuff, sendcount, datatype, 0, 0, comm,
                        stream);
}

ncclResult_t ncclReduceScatter(const void* sendbuff, void* recvbuff, size_t recvcount, ncclDataType_t datatype,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) noexcept {
  return run_collective({"ncclReduceScatter", Collective::ReduceScatter}, sendbuff, recvbuff, recvcount, datatype, op,
                        0, comm, stream);
}

ncclResult_t ncclAlltoAll(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype, ncclComm_t comm,
                          cudaStream_t stream) noexcept {
  // NCCL accepts one buffer for both directions, and nccl-tests times such calls.
  if (sendbuff == recvbuff) [[unlikely]] {
    return run_configured("ncclAlltoAll", Collective::AllToAll, nullptr, sendbuff, recvbuff, count, datatype, 0, 0,
                          comm, stream);
  }
  return run_collective({"ncclAlltoAll", Collective::AllToAll}, sendbuff, recvbuff, count, datatype, 0, 0, comm,
                        stream);
}

ncclResult_t ncclGather(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype, int root,
                        ncclComm_t comm, cudaStream_t stream) noexcept {
  return run_collective({"ncclGather", Collective::Gather}, sendbuff, recvbuff, count, datatype, 0, root, comm, stream);
}

ncclResult_t ncclScatter(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype, int root,
                         ncclComm_t comm, cudaStream_t stream) noexcept {
  return run_collective({"ncclScatter", Collective::Scatter}, sendbuff, recvbuff, count, datatype, 0, root, comm,
                        stream);
}

ncclResult_t ncclAllReduceConfig(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype,
                                 ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream,
                                 const ncclCollConfig_t* config) noexcept {
  return run_configured("ncclAllReduceConfig", Collective::AllReduce, config, sendbuff, recvbuff, count, datatype, op,
                        0, comm, stream);
}

ncclResult_t ncclBroadcastConfig(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype, int root,
                                 ncclComm_t comm, cudaStream_t stream, const ncclCollConfig_t* config) noexcept {
  return run_configured("ncclBroadcastConfig", Collective::Broadcast, config, sendbuff, recvbuff, count, datatype, 0,
                        root, comm, stream);
}

ncclResult_t ncclReduceConfig(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype,
                              ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream,
                              const ncclCollConfig_t* config) noexcept {
  return run_configured("ncclReduceConfig", Collective::Reduce, config, sendbuff, recvbuff, count, datatype, op, root,
                        comm, stream);
}

ncclResult_t ncclAllGatherConfig(const void* sendbuff, void* recvbuff, size_t sendcount, ncclDataType_t datatype,
                                 ncclComm_t comm, cudaStream_t stream, const ncclCollConfig_t* config) noexcept {
  return run_configured("ncclAllGatherConfig", Collective::AllGather, config, sendbuff, recvbuff, sendcount, datatype,
                        0, 0, comm, stream);
}

ncclResult_t ncclReduceScatterConfig(const void* sendbuff, void* recvbuff, size_t recvcount, ncclDataType_t datatype,
                                     ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream,
                                     const ncclCollConfig_t* config) noexcept {
  return run_configured("ncclReduceScatterConfig", Collective::ReduceScatter, config, sendbuff, recvbuff, recvcount,
                        datatype, op, 0, comm, stream);
}

ncclResult_t ncclAlltoAllConfig(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype,
                                ncclComm_t comm, cudaStream_t stream, const ncclCollConfig_t* config) noexcept {
  return run_configured("ncclAlltoAllConfig", Collective::AllToAll, config, sendbuff, recvbuff, count, datatype, 0, 0,
                        comm, stream);
}

ncclResult_t ncclGatherConfig(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype, int root,
                              ncclComm_t comm, cudaStream_t stream, const ncclCollConfig_t* config) noexcept {
  return run_configured("ncclGatherConfig", Collective::Gather, config, sendbuff, recvbuff, count, datatype, 0, root,
                        comm, stream);
}

ncclResult_t ncclScatterConfig(const void* sendbuff, void* recvbuff, size_t count, ncclDataType_t datatype, int root,
                               ncclComm_t comm, cudaStream_t stream, const ncclCollConfig_t* config) noexcept {
  return run_configured("ncclScatterConfig", Collective::Scatter, config, sendbuff, recvbuff, count, datatype, 0, root,
                        comm, stream);
}

}  // namespace theseus::nccl_api
