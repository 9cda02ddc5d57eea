// The objects behind the handles of the emulated libibverbs. A wire derives its own NICs and queue pairs from these.
#pragma once

#include <infiniband/verbs.h>

#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <vector>

namespace theseus::emulated {

// A NIC with one port.
struct Device : ibv_device {
  int host = 0;
  int rail = 0;
  ibv_gid gid{};
  int gid_index = 0;  // the entries before it are empty
  uint8_t link_layer = IBV_LINK_LAYER_ETHERNET;
  uint8_t lane_speed = 1;    // of each of four lanes, as in ibv_port_attr
  uint32_t ece_options = 0;  // 0: it has no ECE
  std::vector<ibv_context*> contexts;

  __be64 guid() const;
  uint16_t lid() const;
  bool has_address(const ibv_ah_attr& address) const;
};

inline Device& device_of(const ibv_context* context) { return *static_cast<Device*>(context->device); }

struct Domain : ibv_pd {
  int users = 0;
};

struct Region : ibv_mr {
  int access = 0;
  int gpu = -1;  // whose memory it is
};

// A completion channel.
struct Channel : ibv_comp_channel {
  std::deque<ibv_cq*> events;
};

struct Pair;

// A completion queue.
struct Queue {
  struct Entry {
    ibv_wc completion;
    Pair* pair;           // null once that is destroyed
    uint64_t frees;       // the pair's send queue up to this request; 0: it is of a receive
    uint64_t visible_at;  // on the wire's clock
  };

  ibv_cq_ex extended{};
  ibv_cq& cq = *ibv_cq_ex_to_cq(&extended);
  std::deque<Entry> entries;
  bool armed = false;
  int users = 0;
};

struct Receive {
  uint64_t id = 0;
  std::vector<ibv_sge> pieces;
};

struct SharedReceives : ibv_srq {
  std::deque<Receive> posted;
};

// A queue pair of a reliable connection.
struct Pair {
  // What the completion of a request needs. The wire keeps what it carries.
  struct Request {
    uint64_t id;
    ibv_wr_opcode opcode;
    bool signalled;
  };
  static constexpr ibv_qp_state kDestroyed = IBV_QPS_UNKNOWN;

  uint64_t posted() const { return finished + unfinished.size(); }
  std::deque<Receive>& receives() {
    return qp.srq == nullptr ? own_receives : static_cast<SharedReceives*>(qp.srq)->posted;
  }

  ibv_qp_ex extended{};  // NOLINT(bugprone-invalid-enum-default-initialization): create_qp() sets its type
  ibv_qp& qp = extended.qp_base;
  Device* device = nullptr;  // null in the unit tests of LEVELLER's shim, as are the context and the domain
  std::shared_ptr<Queue> send_queue, receive_queue;
  ibv_qp_cap capacity{};
  bool all_signalled = false;
  ibv_qp_state state = IBV_QPS_RESET;
  ibv_qp_attr attributes{};  // NOLINT(bugprone-invalid-enum-default-initialization): it has no MTU yet
  bool has_peer = false;
  std::optional<uint32_t> agreed_ece;

  // Requests are numbered from 0. One keeps its place in the queue until its completion, or a later one, is polled.
  std::deque<Request> unfinished;
  uint64_t finished = 0, freed = 0;
  std::deque<Receive> own_receives;
  uint32_t held_receives = 0;  // with those whose completion has not been polled
};

inline uint32_t bytes_of(const ibv_send_wr& request) {
  uint32_t bytes = 0;
  for (int piece = 0; piece < request.num_sge; ++piece) bytes += request.sg_list[piece].length;
  return bytes;
}

}  // namespace theseus::emulated
