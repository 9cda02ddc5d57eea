// NCCL's profiler interface, as far as this plugin uses it: version 4 (NCCL 2.27) to version 8. Earlier versions do
// not tell the size of a communicator. Each struct is the beginning of NCCL's.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/result.h"

namespace theseus::profiler {

// The kinds of events, as bits of a mask. NCCL also raises the ancestors of those that the mask has.
inline constexpr int kGroup = 1 << 0;
inline constexpr int kCollective = 1 << 1;
inline constexpr int kTransfer = 1 << 2;
inline constexpr int kProxyOperation = 1 << 3;
inline constexpr int kProxyStep = 1 << 4;
inline constexpr int kProxyControl = 1 << 5;
inline constexpr int kKernelChannel = 1 << 6;
inline constexpr int kNetwork = 1 << 7;
// From version 5 on; in the caller's thread.
inline constexpr int kGroupCall = 1 << 8;
inline constexpr int kCollectiveCall = 1 << 9;
inline constexpr int kTransferCall = 1 << 10;
inline constexpr int kCopyEngine = 7 << 12;     // three kinds of version 6
inline constexpr int kLaterKinds = -(1 << 15);  // of later versions

// The states of events.
inline constexpr int kStepOnNetwork = 9;
inline constexpr int kOperationRuns = 19;
inline constexpr int kKernelChannelStops = 22;

struct GroupCallEvent {
  bool captured;
};

struct CollectiveCallEvent {
  const char* function;
  size_t count;
  const char* type;
  int root;
  void* stream;
  bool captured;
};

struct CollectiveEvent {
  uint64_t sequence;
  const char* function;
  const void* send;
  void* receive;
  size_t count;
  int root;
  const char* type;
  uint8_t channels;
};

struct TransferEvent {
  const char* function;
  void* buffer;
  const char* type;
  size_t count;
  int peer;
  uint8_t channels;
};

struct KernelChannelEvent {
  uint8_t channel;
  uint64_t stamp;  // of the GPU's clock, in ns
};

struct ProxyOperationEvent {
  int pid;  // of the rank that has made the call
  uint8_t channel;
  int peer;
  int steps;
  int chunk_bytes;
  int sends;
};

// From version 8 on; zero unless a plugin asks for it.
struct Timestamp {
  uint64_t ns;
  uint64_t uncertainty;
};
struct NoTimestamp {};

template <class Kind, class Time>
struct Event {
  Kind kind;
  void* parent;
  int rank;
  [[no_unique_address]] Time time;
  union {
    CollectiveCallEvent call;
    GroupCallEvent group;
    KernelChannelEvent kernel;
    CollectiveEvent collective;
    TransferEvent transfer;
    ProxyOperationEvent operation;
  };
};
using Event4 = Event<uint8_t, NoTimestamp>;
using Event5 = Event<uint64_t, NoTimestamp>;
using Event8 = Event<uint64_t, Timestamp>;
static_assert(offsetof(Event5, call) == 24 && offsetof(Event8, call) == 40);

// Where a kernel's channel stops, `bytes` is its stamp.
struct StepState {
  size_t bytes;
};
struct StepState8 {
  Timestamp time;
  size_t bytes;
};

struct Plugin4 {
  const char* name;
  Code (*init)(void** context, int* mask, const char* name, uint64_t hash, int hosts, int ranks, int rank, void* log);
  Code (*start)(void* context, void** handle, const Event4* event);
  Code (*stop)(void* handle);
  Code (*record)(void* handle, int state, const StepState* step);
  Code (*finalize)(void* context);
};

// Versions 6 and 7 only add events and fields.
struct Plugin5 {
  const char* name;
  Code (*init)(void** context, uint64_t hash, int* mask, const char* name, int hosts, int ranks, int rank, void* log);
  Code (*start)(void* context, void** handle, const Event5* event);
  Code (*stop)(void* handle);
  Code (*record)(void* handle, int state, const StepState* step);
  Code (*finalize)(void* context);
};

struct Plugin8 {
  const char* name;
  Code (*init)(void** context, uint64_t hash, int* mask, const char* name, int hosts, int ranks, int rank, void* log,
               void* options);
  Code (*start)(void* context, void** handle, const Event8* event);
  Code (*stop)(void* handle, const Event8* event);
  Code (*record)(void* handle, int state, const StepState8* step);
  Code (*finalize)(void* context);
};

}  // namespace theseus::profiler
