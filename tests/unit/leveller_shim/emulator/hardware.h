// What is behind the emulated libibverbs of one process: NICs, their queue pairs and regions, and a thread that moves
// packets. Callers hold `mutex`.
#pragma once

#include <atomic>
#include <cstdio>
#include <mutex>

#include "unit/leveller_shim/emulator/cables.h"
#include "unit/leveller_shim/emulator/far_writes.h"

namespace theseus::emulated {

// A completion channel.
struct Channel : ibv_comp_channel {
  std::deque<ibv_cq*> events;
};

struct Region {
  ibv_mr* handle = nullptr;
  int access = 0;
  int gpu = -1;  // whose memory it is
};

struct PairState {
  ibv_ece ece{};
  uint32_t inline_bytes = 0;
  const Nic* peer = nullptr;  // if this process knows it
  bool is_loopback = false;   // it is connected to itself
};

class Hardware {
 public:
  // It must never be destroyed.
  Hardware();

  // Null, with errno, if the system refuses.
  ibv_qp* create_qp(ibv_pd* domain, const ibv_qp_init_attr& wanted);
  void destroy_qp(ibv_qp* pair);
  int modify_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask);
  int post_send(ibv_qp* pair, ibv_send_wr* request, ibv_send_wr** bad);
  // Which emulated GPU has this memory; -1 for none, and without VERBS_GPU_SWITCHES. Needs no lock.
  int gpu_of(const void* address) const;
  void deregister(const ibv_mr& region);
  // Moves all packets as far as they go.
  void deliver_all();

  // The hardware thread has precedence, as a thread that polls without pause would starve it.
  std::mutex mutex;
  std::atomic<bool> due{false};
  EmulatedVerbs verbs;
  std::deque<Nic> nics = make_nics();
  std::map<ibv_qp*, PairState> pairs;
  std::map<ibv_cq*, uint64_t> armed;   // with the completions before
  std::map<uint32_t, Region> regions;  // by key
  uint32_t last_key = 0;

 private:
  bool is_valid(const ibv_qp& pair, const ibv_sge& memory, int access) const;
  bool is_far(const Nic& nic, uint32_t key) const;
  bool move_one(ibv_qp* pair);
  bool land_before_read(const Nic& nic);
  void trace_pair(ibv_qp* pair);
  void trace_post(const ibv_qp& pair, const ibv_send_wr* request);
  void tick();
  void run();

  const bool on_testbed_;
  const bool has_switches_;
  const std::unique_ptr<Cables> cables_;
  std::map<const Nic*, FarWrites> far_writes_;
  std::FILE* trace_ = nullptr;
};

}  // namespace theseus::emulated
