// The sending end of a connection over RDMA (protocol.h). sender.cc moves messages, sender_staging.cc takes pieces
// through pinned memory, and lanes.cc drives the queue pairs.
#pragma once

#include <array>
#include <deque>
#include <list>
#include <map>
#include <memory>
#include <optional>
#include <vector>

#include "net_plugin/rdma/end.h"
#include "ranks/priority/running_call.h"
#include "transport/rail/flow_counters.h"
#include "transport/verbs/queue_pair_set.h"

namespace theseus::nccl_net {

class RdmaSender final : public RdmaEnd {
 public:
  // `traffic_class`: the communicator's, or kNoTrafficClass.
  RdmaSender(std::shared_ptr<Control> control, std::shared_ptr<Registry> registry, int traffic_class)
      : RdmaEnd(std::move(control), std::move(registry)), priority_(traffic_class) {}

  // Null until the receiver has offered a buffer with this tag.
  Result<Request*> post(std::span<const Buffer> buffers) override;
  Result<bool> test(Request& request, int* sizes) override;

 private:
  using State = verbs::QueuePairSet::State;

  // Its offer stays in the table until all its pieces have arrived.
  struct Send : Request {
    bool taken = false;
    uint32_t bytes = 0;
    uint32_t missing = 0;  // bytes; an empty message counts as one
    uint64_t address = 0;
    const Region* region = nullptr;
    std::unique_ptr<Region> own_region;
  };
  // Bytes of a message that have yet to be written.
  struct Part {
    Piece piece;
    size_t path = kMaxPaths;  // until it has one
    uint32_t longest_write = UINT32_MAX;
  };
  // A stopped lane stays until the receiver has told which of its writes have arrived.
  struct Lane {
    verbs::QueuePairSet::Pair& life;
    std::shared_ptr<PieceLog> log = std::make_shared<PieceLog>();
    std::unique_ptr<LaneQueues> queues = nullptr;
    bool announced = false;  // to the receiver
    RemoteMemory remote_log = {};
    RemoteMemory remote_padding = {};
    uint64_t mailed = 0;  // the writes up to its latest mail
  };
  struct Path {
    explicit Path(FlowCounters& flow) : meter(flow) {}

    std::vector<Lane*> carriers;  // used in turn
    size_t next_carrier = 0;
    uint64_t bytes_in_flight = 0;  // without padding
    FlowMeter meter;
    bool suspect = false;  // as its flow counts it
  };
  struct SpareKeys {
    PathSet paths = 0;
    std::array<uint32_t, kMaxPaths> keys = {};
  };
  struct RemoteStaging {
    uint64_t address = 0;
    uint32_t slot_bytes = 0;
    PathSet paths = 0;  // none until the receiver has answered
    std::array<uint32_t, kMaxPaths> keys = {};
    bool requested = false;
    std::string failure;
  };

  // sender.cc
  bool is_offered(uint32_t number) const;
  std::optional<uint32_t> find_offer(int tag);
  void send_waiting();
  void divide_first(PathSet paths);
  bool send_on(size_t index, const Piece& piece);
  void send_padding();
  Lane* lane_with_room(size_t index);
  bool note_posted(Lane& lane, uint32_t bytes, const Status& posted);
  void poll();
  Status poll(Lane& lane);
  void acknowledge(Lane& lane, uint64_t writes);
  void measure(size_t index, uint64_t now, bool is_watched);
  bool take_offer(WireReader& in);
  const SpareKeys& spare_keys_of(const Offer& offer) const;
  PathSet reach_of(const Offer& offer) const { return offer.direct | spare_keys_of(offer).paths; }
  void ask_for_spares();
  void release_unused_spares();
  bool take_keys(WireReader& in);
  void on_deregister(const Region& region) override;

  // sender_staging.cc
  PathSet paths_for(const Piece& piece);
  bool is_direct(const Part& part) const;
  bool stage(Part& part);
  void free_slot(const Piece& piece);
  void take_back(const Piece& piece);
  void poll_staging(uint64_t now);
  void release_unused_staging(uint64_t step_ns);
  bool take_staged(WireReader& in);
  bool take_release(WireReader& in);

  // lanes.cc
  void on_open() override;
  bool on_signal(Signal signal, WireReader& in) override;
  void on_turn(uint64_t now) override;
  bool has_working_lane() const override { return usable_ != 0; }
  void collect_mail() override { signals_.take_mail(table_->mail); }
  void send_mail() override;
  void stop_detours() override;
  void stop_lanes() override;
  Status ports_of(size_t path) const;
  Lane* lane_of(uint32_t id);
  void follow_priority();
  void update_lanes();
  void run(const verbs::QueuePairSet::Action& action);
  void open_lane(verbs::QueuePairSet::Pair& life);
  void destroy_lane(Lane& lane);
  void fail_lane(Lane& lane, const Status& why);
  void forget(const Lane& lane);
  void set_suspect(size_t index, bool suspect);
  void choose_carriers();
  bool take_opened(WireReader& in);
  bool take_stopped(WireReader& in);
  bool is_left_to_nics() const;
  bool may_wait_for_receiver() const;
  void check_progress(uint64_t step_ns);
  void give_up();
  std::string describe(size_t path) const;

  std::array<Send, kSlots> sends_;
  uint32_t next_ = 0;     // the first offer of the oldest receive that has a buffer left
  uint32_t matched_ = 0;  // a bit for each of its buffers that is taken
  std::deque<Part> waiting_;
  uint64_t unfinished_ = 0;  // messages
  uint64_t arrived_ = 0;     // pieces
  std::vector<std::unique_ptr<Path>> paths_;
  std::unique_ptr<Detours> detours_;
  std::unique_ptr<verbs::QueuePairSet> pairs_;
  std::list<Lane> lanes_;
  PathSet usable_ = 0;  // have carriers
  PathSet wanted_ = 0;  // this and the next: as the lanes and the log last followed detours_
  bool detoured_ = false;
  ConnectionPriority priority_;
  FabricClass class_;
  uint64_t longest_single_write_ = UINT64_MAX;  // for adaptive routing, a longer message's notification is separate
  bool splits_ = false;                         // NCCL_IB_SPLIT_DATA_ON_QPS

  PathSet down_at_peer_ = 0;
  std::map<uint32_t, SpareKeys> spare_keys_;  // the receiver's, by the ids of its regions
  RemoteStaging remote_;
  std::array<Part, kStagingSlots> staged_;
  SlotSet unacknowledged_slots_ = 0;
  SlotSet unreleased_slots_ = 0;  // by the receiver
  uint64_t staging_unused_ns_ = 0;

  // For the turns.
  bool lacks_offer_ = false;   // a send was refused since the last one
  bool awaits_offer_ = false;  // the latest send was
  bool peer_was_silent_ = false;
  uint64_t turn_at_ns_ = 0;
  uint64_t arrived_at_turn_ = 0;
  uint64_t stuck_ns_ = 0;  // for which messages have waited, and no piece has arrived
};

}  // namespace theseus::nccl_net
