// The wire of a libibverbs.so.1: the NICs of one process, and a thread that moves their packets in real time.
#pragma once

#include <atomic>
#include <cstdio>
#include <mutex>
#include <set>
#include <thread>
#include <utility>

#include "unit/leveller_shim/emulator/cables.h"
#include "unit/leveller_shim/emulator/far_writes.h"

namespace theseus::emulated {

class Hardware final : public EmulatedVerbs {
 public:
  struct Route {
    const Nic* peer = nullptr;  // if this process knows it
    bool is_loopback = false;   // the pair is connected to itself
  };
  // Of emulated_verbs_stall().
  struct Stall {
    std::string nic = {};
    std::thread::id caller = {};
    std::set<const ibv_qp*> pairs = {};  // made since it began
    int pairs_destroyed = 0;
  };

  // It must never be destroyed.
  Hardware();

  int modify_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask) override;
  int post_send(ibv_qp* pair, ibv_send_wr* request, ibv_send_wr** bad) override;
  void lock() override;
  void unlock() override { mutex_.unlock(); }
  int open_counter(Device& device, bool of_channel) override;
  bool count_down(int fd) override;
  // Knows of GPUs only with VERBS_GPU_SWITCHES.
  int gpu_of(const void* address) const override;
  int check_dmabuf(int fd, uint64_t offset, size_t length, uint64_t address) override;
  void await_firmware(const Device& device) override;
  void close_counter(int fd) override;
  bool is_down(const Device& device) const override;

  // The first with this byte on the NIC of this name; null if there is none.
  const Region* region_at(const std::string& nic, const void* address) const;
  // Moves all packets as far as they go.
  void deliver_all();

  std::deque<Nic> nics = make_nics();
  std::map<ibv_qp*, Route> routes;
  Stall stall;

 private:
  void count_up(int fd) override;
  std::shared_ptr<emulated::Pair> new_pair(Device* device) override;
  void deregistered(const Region& region) override;
  void destroyed(emulated::Pair& pair) override;
  void send_away(uint32_t to, std::vector<char>&& packet) override { cables_->send(to, std::move(packet)); }
  bool takes_write(const ibv_qp& pair, uint32_t key, char* to, const std::vector<char>& data) override;

  bool is_far(const Nic& nic, uint32_t key) const;
  bool move_one(ibv_qp* pair);
  bool land_before_read(const Nic& nic);
  void trace_pair(ibv_qp* pair);
  void trace_post(const ibv_qp& pair, const ibv_send_wr* request);
  void tick_all();
  void run();

  // The hardware thread has precedence, as a thread that polls without pause would starve it.
  std::mutex mutex_;
  std::atomic<bool> due_{false};
  const bool on_testbed_;
  const bool has_switches_;
  const std::unique_ptr<Cables> cables_;
  std::map<const Nic*, FarWrites> far_writes_;
  std::FILE* trace_ = nullptr;
};

}  // namespace theseus::emulated
