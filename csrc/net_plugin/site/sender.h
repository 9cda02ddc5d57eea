// The sending end of a wrapped connection (protocol.h). It measures the paths and makes all decisions.
#pragma once

#include "net_plugin/site/end.h"

namespace theseus::nccl_net::site {

class Sender final : public WrappedEnd {
 public:
  using WrappedEnd::WrappedEnd;

  Result<bool> establish() override;
  Result<Request*> post(std::span<const Buffer> buffers) override;
  Result<bool> test(Request& request, int* sizes) override;

 private:
  static constexpr size_t kNoLane = kMaxPaths;
  static constexpr int kReportsOfStall = 4;

  // Bytes of a message that go in pieces.
  struct Part {
    size_t offset = 0;
    size_t bytes = 0;
    size_t lane = kNoLane;
    size_t staged = 0;  // bytes
    bool waits = true;  // an empty part needs a piece too
  };
  struct Send : Request {
    Buffer buffer = {};
    uint64_t number = 0;
    void* request = nullptr;  // on the own link
    size_t own_bytes = 0;
    std::vector<Part> parts = {};  // none unless it is divided
    uint64_t ticket = 0;           // of the loopback's last copy from it
  };
  // The messages of one tag.
  struct Stream {
    std::list<Send> open;
    uint64_t posted = 0;
  };
  // The attempts to open one link.
  struct Dialling {
    uint32_t attempt = 0;
    std::string handle;  // from the receiver, until it is used
    size_t slot_bytes = 0;
    uint64_t again_at_ns = 0;
    int failures = 0;
  };
  struct Lane {
    struct Slot {
      size_t bytes = 0;
      uint64_t ticket = 0;
      void* request = nullptr;
    };

    bool has_room() const { return staged < done + kLaneSlots; }

    std::unique_ptr<Link> link;
    std::array<Slot, kLaneSlots> slots = {};
    uint64_t staged = 0;  // pieces
    uint64_t announced = 0;
    uint64_t posted = 0;
    uint64_t done = 0;
    uint64_t moved_at_ns = 0;
    int stalls = 0;  // reports in a row that lack a piece whose send is done
    std::unique_ptr<BlockedPath> blocked;
  };

  // sender.cc
  bool take(uint32_t kind, WireReader& in) override;
  bool uses(const void* region) const override;
  bool is_agreed() const { return report_.switches == switches_; }
  bool can_detour() const { return (usable_ & ~only_path(0)) != 0 && reaches_memory() && report_.reaches_memory; }
  bool has_divided_send() const {
    return any_send([](const Send& send) { return !send.parts.empty(); });
  }
  bool start(Send& send);
  void count_posted(size_t path, size_t bytes);
  void read_clock();
  void advance();
  void set_division(bool divides);
  template <class Test>
  bool any_send(const Test& test) const {
    return std::ranges::any_of(streams_, [&](const auto& each) { return std::ranges::any_of(each.second.open, test); });
  }

  // sender_lanes.cc
  bool drain_lanes(bool cancels) override;
  void take_report(Report report);
  void ask_for_report();
  void advance_lanes();
  void stage_pieces();
  void announce_pieces();
  void dial(size_t index);
  void open_lane(size_t index, bool is_wanted);
  void close_lane(size_t index);
  void advance_lane(size_t index);
  void stage_parts(Send& send);
  void stage(size_t index, const Label& label, size_t bytes, uint64_t ticket = 0);
  size_t piece_bytes(size_t index) const { return std::min(slot_bytes_, dialling_[index].slot_bytes) - kLineBytes; }

  std::vector<NicId> peer_nics_;
  size_t paths_ = 0;
  std::unique_ptr<Detours> detours_;
  std::map<int, Stream> streams_;
  std::list<Send> unused_;  // so that a healthy connection allocates nothing
  Report report_;
  bool divides_ = false;
  uint32_t switches_ = 0;
  std::array<Dialling, kOwnLink + 1> dialling_;
  std::array<Lane, kMaxPaths> lanes_;
  PathSet usable_ = 0;  // lanes
  PathSet troubled_ = 0;
  uint64_t now_ns_ = 0;  // when NCCL's latest call began
  uint64_t ask_at_ns_ = 0;
  bool has_asked_ = false;
};

}  // namespace theseus::nccl_net::site
