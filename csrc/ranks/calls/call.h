// The calls that a communicator takes, as the C API and the bindings describe them.
//
// Buffers are host memory, or memory of the rank's GPU (THESEUS_DEVICE). On a GPU, `stream` is the CUstream that the
// call is queued on; on the host it is ignored. `on_gpu` is not for callers: routing.h sets it once it has seen
// that the buffers are on a GPU.
#pragma once

#include <cstddef>
#include <memory>

#include "base/types.h"

namespace theseus {

// GPU memory of a communicator, by whether a suspension frees it.
struct DeviceBytes {
  uint64_t suspendable = 0;
  uint64_t persistent = 0;
};

// What only the C API can say about one call.
struct CallOptions {
  std::shared_ptr<const void> nccl_config;  // its ncclCollConfig_t; may be null
  void* launch_event = nullptr;             // the launchCompletionEvent in that
  bool restricts = false;                   // it limits the algorithm or the TBs, in terms that only NCCL knows
  bool exchanges_in_place = false;          // an AllToAll may have one buffer for both directions
};

// `count` is as NCCL defines it: elements per rank for AllGather, ReduceScatter, AllToAll, Gather and Scatter, and
// elements of the whole buffer for the others.
struct CollectiveCall {
  Collective collective = Collective::AllReduce;
  const void* send = nullptr;
  void* recv = nullptr;
  size_t count = 0;
  DataType type = DataType::Float32;
  int op = 0;  // RedOp, or a handle from create_premulsum()
  int root = 0;
  int plan = 0;  // LoadedPlan::id; 0: the policy selects
  void* stream = nullptr;
  bool on_gpu = false;
  const CallOptions* options = nullptr;  // read only during the call
};

// All-to-all with uneven splits. The arrays hold one count or offset per rank, in elements, and are read only during
// the call.
struct AllToAllVCall {
  const void* send = nullptr;
  const size_t* send_counts = nullptr;
  const size_t* send_offsets = nullptr;
  void* recv = nullptr;
  const size_t* recv_counts = nullptr;
  const size_t* recv_offsets = nullptr;
  DataType type = DataType::Float32;
  void* stream = nullptr;
  bool on_gpu = false;
};

// A send or a receive.
struct PointToPointCall {
  bool sends = false;
  void* data = nullptr;
  size_t count = 0;
  DataType type = DataType::Float32;
  int peer = 0;
  void* stream = nullptr;
  bool on_gpu = false;

  size_t bytes() const { return count * size_of(type); }
};

struct BarrierCall {};

}  // namespace theseus
