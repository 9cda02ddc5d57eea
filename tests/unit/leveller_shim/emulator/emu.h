// A wire of packets, which delivers one when told. It is kept as the InfiniBand specification has it: packet sequence
// numbers checked at the receiver, go-back-N with a bounded number of tries, and receiver-not-ready. The responses of a
// READ travel as one packet.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "unit/leveller_shim/emulator/core/core.h"

namespace theseus {

class EmulatedVerbs : public emulated::Core {
 public:
  using Core::create_qp;
  // A pair of no device, whose requests may have any amount of inline data.
  ibv_qp* create_qp(ibv_cq* send_cq, ibv_cq* recv_cq, uint32_t sends, uint32_t receives, bool all_signalled,
                    ibv_srq* srq = nullptr);
  // For cables with queues of a limited length. A try then lasts as long as the pair's own timeout says.
  struct Network {
    uint32_t packet_bytes = 0;  // in place of the MTU
    uint32_t window_bytes = 0;  // in flight, shared by the busy pairs of a context; each may have one packet
    int tick_ms = 0;
  };

  int query_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) override;
  bool has_dscp(const ibv_ah_attr& address) override { return roce_v2 && address.is_global != 0; }
  int resolve(const ibv_ah_attr& /*address*/) override;

  bool roce_v2 = true;
  // So many resolutions of an address time out from now on, be it in resolve() or in the step to RTR.
  int unanswered_resolutions = 0;
  // The pairs to which a packet is under way.
  std::vector<ibv_qp*> addressed() const;
  // The key that the oldest packet under way to `qp` reads with, if it is a READ.
  std::optional<uint32_t> next_read(ibv_qp* qp) const;

  // Delivers the oldest packet under way to `qp`; false: none is.
  bool deliver(ibv_qp* qp);
  // Loses it instead.
  bool lose(ibv_qp* qp);
  // A packet of another process.
  void arrived(uint32_t to, const std::vector<char>& packet);
  // One tick of every requester's timer; a try lasts `kTimeoutTicks`.
  void tick();
  // The traffic class of the last packet that `qp` sent.
  uint8_t sent_class(ibv_qp* qp) const;

  static constexpr int kTimeoutTicks = 64;

 protected:
  std::shared_ptr<emulated::Pair> new_pair(emulated::Device* device) override;
  // A packet whose queue pair is another process's.
  virtual void send_away(uint32_t /*to*/, std::vector<char>&& /*packet*/) {}
  // Sees the data of each WRITE that arrives, and returns true if it will store them itself.
  virtual bool takes_write(const ibv_qp& /*qp*/, uint32_t /*key*/, char* /*to*/, const std::vector<char>& /*data*/) {
    return false;
  }

  uint32_t next_number_ = 17;
  bool checks_keys_ = false;
  std::optional<Network> network_;

 private:
  struct Packet;
  struct Message;
  struct Pair;

  int prepare(emulated::Pair& pair, ibv_qp_state to, const ibv_qp_attr& attributes, int mask) override;
  void carry(emulated::Pair& pair, const ibv_send_wr& request) override;
  void drop_requests(emulated::Pair& pair) override;

  Pair& pair(ibv_qp* qp) const;
  uint32_t packet_bytes(const Pair& pair) const;
  size_t window_of(const Pair& pair) const;
  int timeout_ticks(const Pair& pair) const;
  void transmit(uint32_t to, const Packet& packet);
  void send_from(Pair& pair, uint32_t psn);
  void request_arrived(Pair& pair, Packet& packet);
  void execute(Pair& pair, Packet& packet);
  void answer(Pair& pair, const Packet& packet, int kind, uint32_t psn);
  void answer_arrived(Pair& pair, const Packet& packet);
  void acknowledge(Pair& pair, uint32_t psn);
};

}  // namespace theseus
