// The part of libibverbs' binary interface that the library uses, so that no build needs rdma-core's headers.
// tests/verbs/abi_test.cc compares it with those. A struct that libibverbs allocates may be longer there.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

namespace theseus::verbs {

using Gid = std::array<uint8_t, 16>;

namespace abi {

enum : int { kPortActive = 4 };
enum : int { kTransportIb = 0 };                    // also of RoCE
enum : uint8_t { kInfiniband = 1, kEthernet = 2 };  // link layers
enum : uint8_t { kGrhRequired = 1 };                // a flag of ports
enum : int { kReliableConnection = 2 };
enum : int { kInit = 1, kReadyToReceive = 2, kReadyToSend = 3 };
enum : int { kLocalWrite = 1, kRemoteWrite = 2, kRemoteRead = 4, kRelaxedOrdering = 1 << 20 };
enum : int { kWrite = 0, kWriteWithImmediate = 1, kRead = 4 };
enum : unsigned { kSignalled = 2, kInline = 8 };
enum : int {
  kState = 1 << 0,
  kAccess = 1 << 3,
  kPkeyIndex = 1 << 4,
  kPort = 1 << 5,
  kAddress = 1 << 7,
  kMtu = 1 << 8,
  kTimeout = 1 << 9,
  kRetries = 1 << 10,
  kRnrRetries = 1 << 11,
  kReceivePsn = 1 << 12,
  kReads = 1 << 13,
  kRnrTimer = 1 << 15,
  kSendPsn = 1 << 16,
  kPeerReads = 1 << 17,
  kPeerNumber = 1 << 20,
};

struct Context;
struct Domain;

struct Device {
  void* operations[2];
  int node_type;
  int transport_type;
  char name[64];
  char verbs_name[64];
  char verbs_path[256];
  char path[256];  // in sysfs
};

struct DeviceAttributes {
  uint8_t before_guid[72];
  uint64_t system_guid;  // equal for the devices of one card
  uint8_t before_pairs[28];
  int max_pairs;
  uint8_t before_ports[115];
  uint8_t ports;
  uint8_t after[4];
};

struct PortAttributes {
  int state;
  int max_mtu;
  int active_mtu;
  int gids;
  uint32_t unused[4];
  uint16_t pkeys;
  uint16_t lid;
  uint8_t more_unused[10];
  uint8_t link_layer;
  uint8_t flags;
  uint8_t later_fields[16];
};

struct Memory {
  Context* context;
  Domain* domain;
  void* address;
  size_t length;
  uint32_t handle;
  uint32_t local_key;
  uint32_t remote_key;
};

struct Channel {
  Context* context;
  int fd;
};

struct Queue {
  Context* context;
};

struct Pair {
  Context* context;
  void* unused[5];
  uint32_t handle;
  uint32_t number;
};

struct Capacity {
  uint32_t sends;
  uint32_t receives;
  uint32_t send_segments;
  uint32_t receive_segments;
  uint32_t inline_bytes;
};

struct PairDescription {
  void* user;
  Queue* send_queue;
  Queue* receive_queue;
  void* shared_queue;
  Capacity capacity;
  int type;
  int signal_all;
};

struct GlobalRoute {
  alignas(8) Gid gid;
  uint32_t flow_label;
  uint8_t source_index;
  uint8_t hop_limit;
  uint8_t traffic_class;
};

struct Path {
  GlobalRoute route;
  uint16_t lid;
  uint8_t service_level;
  uint8_t source_bits;
  uint8_t rate;
  uint8_t is_global;
  uint8_t port;
};

struct PairAttributes {
  int state;
  int current_state;
  int mtu;
  int migration;
  uint32_t qkey;
  uint32_t receive_psn;
  uint32_t send_psn;
  uint32_t peer_number;
  unsigned access;
  Capacity capacity;
  Path path;
  Path other_path;
  uint16_t pkey_index;
  uint16_t other_pkey_index;
  uint8_t notify_drained;
  uint8_t draining;
  uint8_t reads;
  uint8_t peer_reads;
  uint8_t rnr_timer;
  uint8_t port;
  uint8_t timeout;
  uint8_t retries;
  uint8_t rnr_retries;
  uint8_t other_port;
  uint8_t other_timeout;
  uint32_t rate_limit;
};

struct Segment {
  uint64_t address;
  uint32_t length;
  uint32_t key;
};

struct SendRequest {
  uint64_t id;
  SendRequest* next;
  Segment* segments;
  int segment_count;
  int opcode;
  unsigned flags;
  uint32_t immediate;  // big-endian
  uint64_t remote_address;
  uint32_t remote_key;
  uint8_t unused[76];
};

struct ReceiveRequest {
  uint64_t id;
  ReceiveRequest* next;
  Segment* segments;
  int segment_count;
};

struct Completion {
  uint64_t id;
  int status;  // 0: success; else only `id` is valid
  int opcode;
  uint32_t vendor_error;
  uint32_t bytes;  // of a receive: the length of the write
  uint32_t immediate;
  uint8_t unused[20];
};

// Options of a vendor, such as selective repeat, on which the ends of a queue pair agree.
struct Ece {
  uint32_t vendor;
  uint32_t options;
  uint32_t mask;
};

struct Event {
  void* element;
  int type;
};

// The data path calls the provider through this table.
struct Context {
  Device* device;
  void* before_queues[11];
  int (*poll)(Queue*, int, Completion*);
  int (*notify)(Queue*, int);
  void* before_pairs[12];
  int (*post_send)(Pair*, SendRequest*, SendRequest**);
  int (*post_receive)(Pair*, ReceiveRequest*, ReceiveRequest**);
  void* after_pairs[5];
  int command_fd;
  int event_fd;
};

}  // namespace abi
}  // namespace theseus::verbs
