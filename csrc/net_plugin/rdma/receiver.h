// The receiving end of a connection over RDMA (protocol.h).
#pragma once

#include <array>
#include <list>
#include <memory>

#include "net_plugin/rdma/end.h"
#include "net_plugin/rdma/flushes.h"

namespace theseus::nccl_net {

class RdmaReceiver final : public RdmaEnd {
 public:
  using RdmaEnd::RdmaEnd;

  Result<Request*> post(std::span<const Buffer> buffers) override;
  Result<Request*> flush(std::span<const Buffer> buffers) override;
  Result<bool> test(Request& request, int* sizes) override;

 private:
  struct Posted : Request {
    bool is_flush = false;
  };
  // The slot of a receive's first buffer is its request.
  struct Slot : Posted {
    bool taken = false;
    bool complete = false;
    uint16_t pieces = 0;  // a bit for each that has arrived
    uint32_t bytes = 0;
    uint32_t offered_on = 0;  // the lane; 0: the control session
    const Region* region = nullptr;
    std::unique_ptr<Region> own_region;
  };
  struct Flush : Posted {
    Flushes::Ticket ticket = {};
  };
  struct Lane {
    uint32_t id = 0;
    size_t path = 0;
    uint64_t table = 0;  // the sender's
    uint32_t table_key = 0;
    std::unique_ptr<LaneQueues> queues = nullptr;  // null before it is connected, and after it is stopped
    bool stopped = false;
    uint64_t arrived = 0;  // writes
    uint64_t offers = 0;   // writes posted
    uint64_t offers_done = 0;
  };

  bool on_signal(Signal signal, WireReader& in) override;
  void on_turn(uint64_t now) override;
  void on_deregister(const Region& region) override;
  void stop_lanes() override;
  bool take_open(WireReader& in);
  bool take_stop(WireReader& in);
  bool take_piece(PieceId id, uint32_t bytes, size_t path);
  bool is_complete(uint32_t first) const;
  void send_offers(uint32_t first, uint32_t count);
  void signal_offer(uint32_t slot);
  void poll();
  Status poll(Lane& lane);
  void stop(Lane& lane, const Status& why);

  std::array<Slot, kSlots> slots_;
  uint32_t next_ = 0;  // message
  std::list<Lane> lanes_;
  Lane* offer_lane_ = nullptr;  // the last that something came over
  bool malformed_ = false;
  Flushes flushes_;
  std::list<Flush> flushing_, flushed_;  // the latter are for reuse
};

}  // namespace theseus::nccl_net
