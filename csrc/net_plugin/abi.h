// The binary interface between NCCL and a net plugin, in versions 8, 10, 11 and 12. Only the order and the types of
// members are NCCL's. Every function returns an ncclResult_t, whose values Code has.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/result.h"

namespace theseus::nccl_net {

inline constexpr size_t kHandleBytes = 128;
inline constexpr int kHostMemory = 1;
inline constexpr int kGpuMemory = 2;
inline constexpr int kDmaBuf = 4;
inline constexpr int kNoTrafficClass = -1;
inline constexpr int kLevelWarn = 2;
inline constexpr int kLevelInfo = 3;

using Logger = void (*)(int level, unsigned long subsystems, const char* file, int line, const char* format, ...);

struct CommunicatorConfig {
  int traffic_class = kNoTrafficClass;
};

// The members that all versions begin with, and those that follow after a member that version 8 lacks.
#define THESEUS_NET_IDENTITY \
  const char* name;          \
  const char* pci_path;      \
  uint64_t guid;             \
  int memory_kinds;          \
  int registers_globally
#define THESEUS_NET_LIMITS \
  int megabits;            \
  int port;                \
  float latency;           \
  int max_connections;     \
  int max_grouped;         \
  int offload_kind;        \
  int offload_version

struct Properties8 {
  THESEUS_NET_IDENTITY;
  THESEUS_NET_LIMITS;
};

template <int kMostParts>
struct FusedProperties {
  THESEUS_NET_IDENTITY;
  int always_flush;
  THESEUS_NET_LIMITS;
  int part_count;
  int parts[kMostParts];
  size_t max_transfer_bytes;
  size_t max_collective_bytes;
};

#undef THESEUS_NET_IDENTITY
#undef THESEUS_NET_LIMITS

using Properties10 = FusedProperties<4>;

struct Properties11 : FusedProperties<4> {
  int max_batched;
};

struct Properties12 : FusedProperties<8> {
  int max_batched;
  int16_t rail;
  int16_t plane;
};

static_assert(sizeof(Properties8) == 64 && sizeof(Properties10) == 104);
static_assert(sizeof(Properties11) == 112 && sizeof(Properties12) == 128);

// Equal in all versions. A null function is one that NCCL does not call with the properties that this plugin has.
struct AcceptAndRegister {
  Code (*accept)(void* listener, void** receiver, void** offload);
  Code (*register_memory)(void* connection, void* data, size_t bytes, int kind, void** region);
  Code (*register_dma_buf)(void* connection, void* data, size_t bytes, int kind, uint64_t offset, int fd,
                           void** region);
  Code (*deregister_memory)(void* connection, void* region);
};

struct TestAndClose {
  Code (*flush)(void* receiver, int count, void** data, int* sizes, void** regions, void** request);
  Code (*test)(void* request, int* done, int* sizes);
  Code (*close_sender)(void* sender);
  Code (*close_receiver)(void* receiver);
  Code (*close_listener)(void* listener);
  void (*offload_region)();
  void (*offload_consumed)();
};

struct Plugin8 {
  const char* name;
  Code (*init)(Logger logger);
  Code (*count_devices)(int* count);
  Code (*properties)(int device, Properties8* properties);
  Code (*listen)(int device, void* handle, void** listener);
  Code (*connect)(int device, void* handle, void** sender, void** offload);
  AcceptAndRegister set_up;
  Code (*send)(void* sender, void* data, int bytes, int tag, void* region, void** request);
  Code (*receive)(void* receiver, int count, void** data, int* sizes, int* tags, void** regions, void** request);
  TestAndClose finish;
};

// From `accept` on, version 10 and the later ones are equal.
struct DataPath {
  AcceptAndRegister set_up;
  Code (*send)(void* sender, void* data, size_t bytes, int tag, void* region, void* event, void** request);
  Code (*receive)(void* receiver, int count, void** data, size_t* sizes, int* tags, void** regions, void** events,
                  void** request);
  TestAndClose finish;
  Code (*fuse_devices)(int* device, int* count_and_parts);
};

struct Plugin10 {
  const char* name;
  Code (*init)(Logger logger, void* profiler);
  Code (*count_devices)(int* count);
  Code (*properties)(int device, Properties10* properties);
  Code (*listen)(int device, void* handle, void** listener);
  Code (*connect)(int device, CommunicatorConfig* config, void* handle, void** sender, void** offload);
  DataPath data_path;
};

// Versions 11 and 12, which have a context for each communicator.
template <class Properties>
struct ContextPlugin {
  const char* name;
  Code (*init)(void** context, uint64_t communicator, CommunicatorConfig* config, Logger logger, void* profiler);
  Code (*count_devices)(int* count);
  Code (*properties)(int device, Properties* properties);
  Code (*listen)(void* context, int device, void* handle, void** listener);
  Code (*connect)(void* context, int device, void* handle, void** sender, void** offload);
  DataPath data_path;
  Code (*finalize)(void* context);
  Code (*set_attributes)(void* context, void* attributes);
};

}  // namespace theseus::nccl_net
