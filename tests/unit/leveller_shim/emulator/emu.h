// Reliable connections without hardware, for tests: queue pairs over wires that deliver a packet when told. Kept as the
// InfiniBand specification has them: attributes per transition, packet sequence numbers checked at the receiver,
// go-back-N with a bounded number of tries, receiver-not-ready, a traffic class frozen while the pair is connected,
// completions of a pair dropped when it is reset. Memory keys are checked where check_keys() says how; the responses of
// a READ travel as one packet.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "leveller_shim/verbs/api.h"

namespace theseus {

class EmulatedVerbs final : public Verbs {
 public:
  // `first_number`: of the first queue pair.
  explicit EmulatedVerbs(uint32_t first_number = 17);
  ~EmulatedVerbs() override;
  EmulatedVerbs(const EmulatedVerbs&) = delete;
  EmulatedVerbs& operator=(const EmulatedVerbs&) = delete;

  ibv_cq* create_cq(int entries);
  ibv_srq* create_srq();
  ibv_qp* create_qp(ibv_cq* send_cq, ibv_cq* recv_cq, uint32_t sends, uint32_t receives, bool all_signalled,
                    ibv_srq* srq = nullptr);
  void set_next_number(uint32_t number) { next_number_ = number; }
  // Without it, a request may have any amount of inline data.
  void limit_inline(ibv_qp* qp, uint32_t bytes);
  int post_srq_recv(ibv_srq* srq, ibv_recv_wr* request);
  void destroy_qp(ibv_qp* qp);
  // EBUSY while a queue pair uses it.
  int destroy_cq(ibv_cq* cq);
  // How many completions the queue has had so far.
  uint64_t completed(ibv_cq* cq) const;
  // `valid`: whether the pair may access these bytes with this key; `access` is 0 for reading its own.
  using KeyCheck = std::function<bool(const ibv_qp& qp, const ibv_sge& memory, int access)>;
  void check_keys(KeyCheck valid) { valid_key_ = std::move(valid); }
  // `takes` sees the data of each WRITE that arrives, and returns true if it will store them itself.
  using Diversion = std::function<bool(const ibv_qp& qp, uint32_t key, char* to, const std::vector<char>& data)>;
  void divert_writes(Diversion takes) { takes_write_ = std::move(takes); }
  // For wires with queues of a limited length. A try then lasts as long as the pair's own timeout says.
  struct Network {
    uint32_t packet_bytes = 0;  // in place of the MTU
    uint32_t window_bytes = 0;  // in flight, shared by the busy pairs of a context; each may have one packet
    int tick_ms = 0;
  };
  void use_network(const Network& network) { network_ = network; }

  int post_send(ibv_qp* qp, ibv_send_wr* request, ibv_send_wr** bad) override;
  int post_recv(ibv_qp* qp, ibv_recv_wr* request, ibv_recv_wr** bad) override;
  int poll_cq(ibv_cq* cq, int count, ibv_wc* completions) override;
  int modify_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) override;
  int query_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) override;
  int set_ece(ibv_qp* qp, ibv_ece* options) override;
  bool has_dscp(const ibv_ah_attr& address) override { return roce_v2 && address.is_global != 0; }
  int resolve(const ibv_ah_attr& /*address*/) override;

  bool roce_v2 = true;
  // So many resolutions of an address time out from now on, be it in resolve() or in the step to RTR.
  int unanswered_resolutions = 0;
  // Whether no packet is under way.
  bool quiet() const;
  // The pairs to which one is.
  std::vector<ibv_qp*> addressed() const;
  // The key that the oldest packet under way to `qp` reads with, if it is a READ.
  std::optional<uint32_t> next_read(ibv_qp* qp) const;

  // Delivers the oldest packet under way to `qp`; false: none is.
  bool deliver(ibv_qp* qp);
  // Loses it instead.
  bool lose(ibv_qp* qp);
  // Where packets go whose queue pair is another process's, and where those of other processes come in.
  void send_away(std::function<void(uint32_t to, std::vector<char> packet)> away) { away_ = std::move(away); }
  void arrived(uint32_t to, const std::vector<char>& packet);
  // One tick of every requester's timer; a try lasts `kTimeoutTicks`.
  void tick();
  // The traffic class of the last packet that `qp` sent.
  uint8_t sent_class(ibv_qp* qp) const;
  // A dead peer: packets to `qp` vanish from now on.
  void kill(ibv_qp* qp);
  // What a test must never see: a completion that found its queue full.
  bool overflowed() const { return overflowed_; }

  static constexpr int kTimeoutTicks = 64;

 private:
  struct Packet;
  struct Message;
  struct Receive;
  struct Pair;
  struct Srq;
  struct Queue;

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
  void complete(ibv_cq* cq, const ibv_wc& completion);
  void fail(Pair& pair, ibv_wc_status status);
  void flush(Pair& pair);
  void purge(const Pair& pair);

  std::map<uint32_t, std::unique_ptr<Pair>> pairs_;
  std::map<ibv_cq*, std::unique_ptr<Queue>> queues_;
  std::map<ibv_srq*, std::unique_ptr<Srq>> srqs_;
  uint32_t next_number_;
  std::function<void(uint32_t to, std::vector<char> packet)> away_;
  KeyCheck valid_key_;
  Diversion takes_write_;
  std::optional<Network> network_;
  uint32_t completing_slots_ = 0;  // of the send queue, given back when the next completion is polled
  bool overflowed_ = false;
};

}  // namespace theseus
