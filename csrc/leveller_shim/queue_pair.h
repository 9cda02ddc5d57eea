// One queue pair whose traffic class can be changed while it is connected: "QP resurrection" (LEVELLER, section 5).
//
// Verbs fix the address vector, so the traffic class, once a pair is ready to receive. A change takes the pair through
// RESET, INIT, RTR and RTS with the attributes it had. For nothing to be lost or doubled:
//  0. Nothing is held back before the peer has said that it takes part, and its MAC address is known: the step to RTR
//     needs that, and there is no way back from RESET.
//  1. Posts are held back (copied, in order) until all that was posted is acknowledged. This may take any time, as
//     the held posts would have waited behind the others anyway.
//  2. The peer, which is not reset, does the same for as long as a lease. Otherwise a packet accepted between
//     our reading the sequence numbers and RESET would be acknowledged and then expected again, and a message
//     cut in the middle could not go on: either breaks the connection. Now both directions are silent and each
//     sequence number stands still.
//  3. Both ends' numbers are compared: what we will send next is what the peer expects next, and the reverse. They are
//     given back at RTR (rq_psn) and RTS (sq_psn), so the peer sees no gap: for it nothing happened.
//  4. Both completion queues are emptied before RESET, which drops what they hold of this pair.
//  5. Receives posted and not consumed are posted again at INIT, from copies. Those of a shared queue survive by
//     themselves.
// Either end can change at any time, both at once too. An end that only receives (RTR) takes part without a send
// sequence number. What cannot be done in time is undone: held posts go out, in order.
//
// A state machine: time is given, no lock is taken; the owner (Device) serialises. Calls into Verbs are its only
// effects.
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <vector>

#include "base/rdma/fabric_classes.h"
#include "leveller_shim/message.h"
#include "leveller_shim/requests.h"
#include "leveller_shim/verbs/api.h"

namespace theseus::rdma {

struct Config {
  int64_t change_ns = 500'000'000;         // how long a change may make no progress
  int64_t peer_drain_ns = 10'000'000'000;  // how long posts are held for a peer that drains, progress or not
  int64_t lease_ns = 200'000'000;          // how long a peer holds for us, unless released
  int64_t rebuild_ns = 50'000'000;         // what of the lease must be left to begin RESET
  int64_t ask_again_ns = 2'000'000;        // before a kSeek or kHold is first repeated: they may be lost
  int64_t ask_at_least_ns = 64'000'000;    // the pause doubles up to this; each kHold renews the lease
  // All messages pass through the agents, so a device begins only so many changes at once. A slow change counts for
  // `turn_ns` only, or silent peers and long queues would hold up all others.
  size_t at_once = 16;
  int64_t turn_ns = 250'000'000;
  bool ask_peer = true;  // false: only where the peer is known to send nothing to this end
};

// Each can be switched off by a test, which must then fail.
struct Rules {
  bool hold_posts = true;
  bool drain = true;
  bool restore_psn = true;
  bool empty_completions = true;
  bool repost_receives = true;
};

struct Outputs {
  std::vector<Message> messages;
  std::vector<Marked> marked;
};

class QueuePair {
 public:
  // `limits`: as the application knows them; the pair has room for one more send. `refusal`: 0, or why (an
  // errno) this pair's class can never be changed.
  QueuePair(Verbs& verbs, ibv_qp* qp, const ibv_qp_cap& limits, bool all_signalled, int refusal, const Config& config,
            const Rules& rules);

  // The application's calls; results as the verbs'.
  int post_send(ibv_send_wr* request, ibv_send_wr** bad);
  // Posts all of the list or nothing, as ibv_wr_complete does.
  int post_batch(ibv_send_wr* requests);
  int post_recv(ibv_recv_wr* request, ibv_recv_wr** bad);
  int modify(ibv_qp_attr* attributes, int mask);
  int set_ece(ibv_ece* options);
  // A completion of this pair was polled. False: it is of a request of ours, and not the application's to see.
  bool completed(const ibv_wc& completion);

  // The change is queued() until the owner lets it begin().
  void request(FabricClass wanted, int64_t now, Outputs& out);
  bool queued() const { return phase_ == Phase::kQueued; }
  void begin(int64_t now, Outputs& out);
  // Whether its change counts against Config::at_once.
  bool takes_turn(int64_t now) const { return changing() && now - begun_at_ < config_.turn_ns; }
  void receive(const Message& message, int64_t now);
  // True: the completion queues must be polled for this pair, since something waits for its completions.
  bool polling() const { return phase_ == Phase::kDraining || phase_ == Phase::kAsking || granted_; }
  // True: advance() has something to do, now or later.
  bool busy() const { return changing() || granted_ || sought_ || !held_.empty(); }
  // From now on this pair's class cannot be changed, for this errno.
  void refuse(int error);
  // Does what can be done. The queues were polled dry just before, under the same lock.
  void advance(int64_t now, Outputs& out);

  ibv_qp* qp() const { return qp_; }
  uint8_t traffic_class() const { return saved_.ah_attr.grh.traffic_class; }
  FabricClass fabric_class() const { return {traffic_class(), saved_.ah_attr.sl}; }
  // The class that the application gave it.
  FabricClass own_class() const { return own_class_; }
  const ibv_ah_attr& address() const { return saved_.ah_attr; }
  uint32_t peer() const { return saved_.dest_qp_num; }
  bool connected() const { return saved_.qp_state == IBV_QPS_RTR || can_send(); }
  uint32_t sends() const { return limits_.max_send_wr; }
  // Why the class of this pair cannot be changed, as an errno; 0: it can.
  int refusal() const;
  size_t held() const { return held_.size(); }
  // How many posted requests are remembered.
  size_t noted() const { return sent_.size() + receives_.size(); }
  uint64_t rebuilt() const { return rebuilt_; }

 private:
  enum class Phase { kSteady, kQueued, kSeeking, kDraining, kAsking };
  struct Sent {
    bool signalled, marker;
  };

  bool can_send() const { return saved_.qp_state == IBV_QPS_RTS; }
  bool changing() const { return phase_ != Phase::kSteady && phase_ != Phase::kQueued; }
  bool holding() const { return rules_.hold_posts && polling() && can_send() && !failed_; }
  // A pair that will never be rebuilt needs no notes, and its completions may not pass here to end them.
  bool noting() const { return !failed_ && refusal_ == 0; }
  void drop_notes();
  // How many more sends the application may post.
  size_t room() const;
  // What a device checks when a request is posted.
  bool within_limits(const ibv_send_wr& request) const;
  // Takes the pair to ERR, where all that is posted comes back flushed, so that the application learns of it.
  void fail();
  int send(ibv_send_wr& request, bool marker);
  void note(const ibv_send_wr& request, bool marker);
  // Whether mark_end() will find a way.
  bool markable() const;
  // Ensures that the last request sent has a completion, as only that shows when it is acknowledged.
  void mark_end();
  bool drained() const { return sent_.empty() || !rules_.drain; }
  void release();
  void finish(int error, Outputs& out);
  Message message(Message::Kind kind, uint32_t number) const;
  // Whether it is time to send kSeek or kHold; if so, the next is due later.
  bool due(int64_t now);
  void enter(Phase phase, int64_t now);
  // Ends a change that has failed or stands still.
  void watch(int64_t now, Outputs& out);
  bool peer_progresses(int64_t now);
  void seek(int64_t now, Outputs& out);
  void grant(Outputs& out);
  void ask(int64_t now, Outputs& out);
  // Both ends are drained, as far as is known here.
  void change(int64_t now, Outputs& out);
  int rebuild(const ibv_qp_attr& numbers);
  int connect(const ibv_qp_attr& numbers, FabricClass wanted);
  int repost();

  Verbs& verbs_;
  ibv_qp* const qp_;
  const ibv_qp_cap limits_;
  const bool all_signalled_;
  int refusal_;
  const Config config_;
  const Rules rules_;

  ibv_qp_attr saved_{};
  int saved_mask_ = 0;
  FabricClass own_class_;
  std::optional<ibv_ece> ece_;
  std::deque<Sent> sent_;
  size_t markers_ = 0;  // among them
  std::deque<SendCopy> held_;
  std::deque<ReceiveCopy> receives_;
  bool failed_ = false, has_dscp_ = false;
  uint64_t rebuilt_ = 0;

  std::optional<uint32_t> peer_access_;  // the access that the peer grants; empty: not known yet

  // Our own change.
  Phase phase_ = Phase::kSteady;
  std::optional<FabricClass> wanted_;
  int64_t begun_at_ = 0, deadline_ = 0, ask_at_ = 0, pause_ns_ = 0;
  bool resolved_ = false, peer_drains_ = false;
  std::optional<uint32_t> received_psn_;    // when the peer's progress was last looked at
  uint32_t number_ = 0, first_number_ = 1;  // of the last kHold, and of the first of this change
  std::vector<int64_t> asked_;              // when, by number - first_number_
  std::optional<Message> peer_held_;

  // The peer's.
  bool granted_ = false, sought_ = false;
  uint32_t granted_number_ = 0, answered_number_ = 0, excused_number_ = 0;
  int64_t granted_until_ = 0;
};

}  // namespace theseus::rdma
