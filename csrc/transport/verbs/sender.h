// The sending end of a connection over RDMA (stream.h). sender.cc moves the bytes, and sender_lanes.cc drives the
// queue pairs.
#pragma once

#include <atomic>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <set>

#include "transport/backend.h"
#include "transport/verbs/classes.h"
#include "transport/verbs/placement.h"
#include "transport/verbs/queue_pair_set.h"
#include "transport/verbs/service.h"

namespace theseus::verbs {

// The rails over which a backend's failover can reach each peer: those whose spare connection has a working lane.
// Thread-safe.
class WorkingRails {
 public:
  void set(const Route& route, bool works);
  bool has_other(const Route& route) const;
  // No rail has led to a peer for the time limit. The user may have nothing more to send, and so hear of it only here.
  void give_up(const Status& why);
  Status status() const;

 private:
  mutable std::mutex mutex_;
  std::map<int, std::set<int>> rails_;  // by peer: numbers of pairs
  std::atomic<bool> failed_{false};
  Status failure_;  // constant once `failed_`
};

// Thread-safe. Functions without a comment are those of SendConnection.
class StreamSender final : public Endpoint {
 public:
  StreamSender(Service& service, const Domain& domain, std::unique_ptr<Ring> ring, std::shared_ptr<Wakeup> wakeup,
               std::shared_ptr<SideChannel> side_channel, Route route, std::shared_ptr<WorkingRails> working,
               uint32_t most_lanes);

  void start(const StreamRequest& request);
  Result<bool> establish();
  // Takes no more. The side channel carries what is undelivered, with or without credit, and then closes.
  void close();
  // For a rank that ends: whether bytes are on their way, to a peer that has not been silent for the time limit. It
  // holds only for a bounded time from the first call.
  bool delivering();

  Result<Moved> send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit);
  void detach();
  bool try_detach();
  Result<std::optional<Receipt>> next_receipt();
  void wait_for_room(WaitSet& waits);
  void wait_for_receipt(WaitSet& waits);
  void wait_for_delivery(WaitSet& waits);
  uint64_t undelivered_bytes();
  bool stalled_by_receiver();
  Status status();
  double delivery_rate();
  void limit_undelivered(size_t bytes);
  void limit_unsent(size_t bytes);
  void set_class(FabricClass fabric_class);
  void expect_offers();

 private:
  struct Lane {
    QueuePairSet::Pair* life = nullptr;
    std::shared_ptr<QueuePair> pair;
  };
  // Bytes of the stream that are still in the caller's memory. Their part of the ring is unused.
  struct Borrowed {
    Range range;
    Payload memory;
  };

  bool on_signal(Signal signal, WireReader& in) override;
  void on_close(const Status& why) override;
  void on_turn(uint64_t now) override;
  std::optional<uint64_t> idle_position() const override;
  void park() override;
  bool finish() override;
  bool take_opened(WireReader& in);
  bool take_progress(WireReader& in);

  size_t room();
  size_t append(const Payload& payload, size_t bytes, bool copy, size_t& offset, size_t limit);
  uint64_t sendable_end() const { return closing_ ? written_ : std::min(written_, consumed_ + ring_->size()); }
  // Whether all that the receiver has room for has arrived.
  bool receiver_has_all() const;
  // Takes completions and sends what can be sent.
  void advance();
  void take_completion(const abi::Completion& completion);
  void acknowledge(uint64_t position);
  void post_writes();
  void post(const abi::Segment& from, const Placements::Target& target);
  void send_over_side_channel();
  void put(uint64_t position, const Payload& from, size_t bytes);
  void copy_borrowed(uint64_t from);

  const Status& failure() const { return pairs_.failure(0); }
  void run_actions();
  void want_lanes();
  void open_lane(QueuePairSet::Pair& life);
  Lane* ready_lane(FabricClass fabric_class);
  void choose_lane();
  void write(Lane& lane, const Write& write);
  void drop_lanes();
  void replace_lanes();
  void fail_lanes(Lane& lane, const Status& why);
  void report_path();
  void tick(uint64_t now);
  Status check_reachable(uint64_t now) const;

  const Route route_;
  const std::shared_ptr<WorkingRails> working_;
  Status end_;           // why nothing more can be sent
  Status copy_failure_;  // of a GPU; the ring then lacks bytes, so none may be sent
  bool established_ = false;
  bool closing_ = false;
  uint64_t linger_ends_ns_ = 0;
  std::deque<Receipt> receipts_;

  // Positions: acknowledged_ <= sent_ <= written_, and consumed_ <= acknowledged_.
  uint64_t written_ = 0;
  uint64_t sent_ = 0;
  uint64_t acknowledged_ = 0;
  uint64_t consumed_ = 0;
  std::deque<Borrowed> borrowed_;
  Placements placements_;
  uint64_t reported_ = 0;  // acknowledged_ as the user last heard of it
  size_t most_undelivered_;
  size_t most_unsent_;
  size_t longest_write_;

  QueuePairSet pairs_;
  std::map<uint32_t, Lane> lanes_;
  Lane* lane_ = nullptr;  // that carries the data
  FabricClass class_ = class_of({});
  uint64_t remote_ring_ = 0;
  uint32_t remote_key_ = 0;

  uint64_t heard_at_ns_ = 0;  // when the acknowledged position last moved, or all was acknowledged
  uint64_t rated_bytes_ = 0;
  double rate_ = 0;
};

}  // namespace theseus::verbs
