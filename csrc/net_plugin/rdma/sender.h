// The sending end of a connection over RDMA (protocol.h). sender.cc moves messages, and lanes.cc keeps lanes open.
#pragma once

#include <array>
#include <atomic>
#include <deque>
#include <list>
#include <memory>
#include <optional>
#include <vector>

#include "net_plugin/rdma/end.h"
#include "ranks/priority/running_call.h"
#include "transport/rail/flow_counters.h"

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
  // Its offer stays in the table until all its pieces have arrived.
  struct Send : Request {
    bool taken = false;
    uint32_t missing = 0;  // pieces
    uint32_t bytes = 0;
    PathSet paths = 0;  // on which both buffers are registered
    const uint8_t* data = nullptr;
    const Region* region = nullptr;
    std::unique_ptr<Region> own_region;
  };
  struct Piece {
    PieceId id = {};
    uint32_t offset = 0;
    uint32_t bytes = 0;
  };
  struct Lane {
    // A lane carries pieces once a probe has passed. A stopped one waits to hear which of them have arrived.
    enum class State { Opening, Probing, Ready, Stopped } state = State::Opening;
    uint32_t id = 0;
    size_t path = 0;
    FabricClass fabric_class;
    std::unique_ptr<LaneQueues> queues;
    bool announced = false;  // to the receiver
    uint64_t posted = 0;     // writes
    uint64_t acknowledged = 0;
    std::array<Piece, std::bit_ceil(kLaneWrites + kLaneReceives)> writes;  // the latest
    // Kept by the turns, so that the data path need not.
    uint64_t acknowledged_at_turn = 0;
    uint64_t still_ns = 0;  // for which it has waited in vain, or has been idle
    bool was_busy = false;
    bool carried = false;  // a piece, since the last turn
    uint64_t unused_ns = 0;

    Piece& write(uint64_t index) { return writes[index % writes.size()]; }
  };
  struct Path {
    Path(FlowCounters& flow, std::atomic<uint64_t>& delivered) : meter(flow), nic_bytes(delivered) {}

    std::vector<Lane*> carriers;  // used in turn
    size_t next_carrier = 0;
    uint64_t posted = 0;  // pieces
    uint64_t settled = 0;
    uint64_t bytes_in_flight = 0;
    FlowMeter meter;
    std::atomic<uint64_t>& nic_bytes;  // delivered for all connections of the process
    // At the last look at its completions.
    uint64_t looked_at_ns = 0;
    uint64_t posted_at_look = 0;
    uint64_t nic_bytes_at_look = 0;
    Status failure;  // of its last lane, until a new one is ready
    uint64_t retry_at_ns = 0;
    uint64_t backoff_ns = 0;
  };

  // sender.cc
  bool is_offered(uint32_t number) const;
  std::optional<uint32_t> find_offer(int tag);
  void send_divided(uint32_t number, Send& send);
  bool send_on(size_t path, const Piece& piece);
  void send_waiting();
  bool write(Lane& lane, const Piece& piece, const verbs::Write& write);
  void poll();
  Status poll(Lane& lane);
  void acknowledge(Lane& lane, uint64_t writes);
  void measure(size_t index, uint64_t now);
  void review_shares(uint64_t now);
  bool take_offer(WireReader& in);
  void on_deregister(const Region& region) override;

  // lanes.cc
  void on_open() override;
  bool on_signal(Signal signal, WireReader& in) override;
  void on_turn(uint64_t now) override;
  void stop_lanes() override;
  Lane* lane_of(uint32_t id);
  void follow_priority();
  void open_lanes();
  void open_lane(size_t path);
  bool take_opened(WireReader& in);
  bool take_stopped(WireReader& in);
  void probe(Lane& lane);
  void begin_to_use(Lane& lane);
  void choose_carriers();
  void time_lane(Lane& lane, uint64_t step_ns);
  void check_lane(Lane& lane);
  void check_progress(uint64_t step_ns);
  void stop(Lane& lane);
  void fail_lane(Lane& lane, const Status& why);
  void set_failure(size_t index, const Status& why);
  std::string describe(size_t path) const;

  std::array<Send, kSlots> sends_;
  uint32_t next_ = 0;     // the first offer of the oldest receive that has a buffer left
  uint32_t matched_ = 0;  // a bit for each of its buffers that is taken
  std::deque<Piece> waiting_;
  uint64_t unfinished_ = 0;  // pieces
  uint64_t finished_ = 0;
  std::vector<std::unique_ptr<Path>> paths_;
  PathSet usable_ = 0;  // have carriers
  std::unique_ptr<Shares> shares_;
  std::list<Lane> lanes_;
  uint32_t last_lane_ = 0;
  ConnectionPriority priority_;
  FabricClass class_;

  // For the turns.
  bool lacks_offer_ = false;   // a send was refused since the last one
  bool awaits_offer_ = false;  // the latest send was
  uint64_t turn_at_ns_ = 0;
  uint64_t finished_at_turn_ = 0;
  uint64_t stuck_ns_ = 0;  // for which messages have waited, and no piece has arrived
  uint64_t idle_ns_ = 0;
  uint64_t patience_ns_ = 0;  // with a lane that stands still
};

}  // namespace theseus::nccl_net
