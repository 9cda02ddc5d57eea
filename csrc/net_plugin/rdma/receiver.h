// The receiving end of a connection over RDMA (protocol.h). receiver_staging.cc has what concerns pinned memory.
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
    uint32_t arrived = 0;     // bytes
    uint32_t bytes = 0;       // of those, in the buffer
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
    RemoteMemory table;
    std::unique_ptr<LaneQueues> queues = nullptr;  // null before it is connected, and after it is stopped
    bool stopped = false;
    bool probed = false;   // since the sender became unreachable
    uint64_t arrived = 0;  // writes
    uint64_t offers = 0;   // writes posted
    uint64_t offers_done = 0;
    uint64_t mailed = 0;  // the offers up to its latest mail
  };
  struct Staged {
    Piece piece;
    uint32_t released_on = 0;  // the lane; 0: the control session
  };

  void on_open() override;
  bool on_signal(Signal signal, WireReader& in) override;
  void on_turn(uint64_t now) override;
  void on_deregister(const Region& region) override;
  bool has_working_lane() const override;
  void collect_mail() override;
  void send_mail() override;
  void on_spared(const Region& region) override;
  void stop_detours() override;
  void stop_lanes() override;
  bool take_open(WireReader& in);
  bool take_stop(WireReader& in);
  Piece piece_of(Immediate immediate, const Lane& lane) const;
  bool take_piece(const Piece& piece, size_t path);
  void count_placed(const Piece& piece);
  uint32_t write_table(Lane* lane, const void* entry, uint32_t bytes);
  // A sender may close as soon as its pieces are in the staging memory, so a failure is told only after their copies.
  bool has_ended() const { return !status_.ok() && (staging_ == nullptr || staging_->copying() == 0); }
  bool is_complete(uint32_t first) const;
  void send_offers(uint32_t first, uint32_t count);
  void signal_offer(uint32_t slot);
  bool has_open_offer(uint32_t lane) const;
  void check_sender(const Lane& stopped);
  void check_signalled_offers();
  void poll();
  Status poll(Lane& lane);
  void stop(Lane& lane, const Status& why);

  void answer_stage();
  bool take_unstage(const WireReader& in);
  bool copy_to_gpu(const Piece& piece);
  void poll_staging();
  void signal_release(uint32_t slot);

  std::array<Slot, kSlots> slots_;
  uint32_t next_ = 0;  // message
  std::list<Lane> lanes_;
  Lane* offer_lane_ = nullptr;  // as a rule, the last that data came over
  bool malformed_ = false;
  bool inlines_ = false;
  bool flushes_are_off_ = false;
  std::array<Staged, kStagingSlots> staged_;
  bool owes_staging_ = false;         // the sender has asked for it
  bool has_refused_staging_ = false;  // since then
  PathSet down_ = 0;                  // as the sender knows it
  Flushes flushes_;
  std::list<Flush> flushing_, flushed_;  // the latter are for reuse
};

}  // namespace theseus::nccl_net
