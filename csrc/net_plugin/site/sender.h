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
    uint64_t released = 0;  // NCCL may have reused their buffers
    bool refused = false;   // NCCL is trying to post the next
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
    uint64_t posted = 0;
    uint64_t done = 0;
    uint64_t end = 0;  // not 0: it is closing
    uint64_t moved_at_ns = 0;
    int stalls = 0;  // reports in a row that lack a piece whose send is done
  };

  // sender.cc
  bool take(uint32_t kind, WireReader& in) override;
  bool uses(const void* region) const override;
  bool is_agreed() const { return report_.switches == switches_ && report_.attempt == dialling_[kOwnLink].attempt; }
  bool own_works() const { return own_ != nullptr && own_->ready() && report_.own_open && !report_.own_failed; }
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
  std::unique_ptr<Link>& link_of_lane(size_t lane) override { return lanes_[lane].link; }
  void dial(uint32_t link);
  void advance_lanes();
  void open_lane(size_t index, bool is_wanted);
  void advance_lane(size_t index);
  void drop_lane(size_t index);
  void stage_parts(Send& send);
  void stage(size_t index, const Label& label, size_t bytes, uint64_t ticket = 0);
  size_t piece_bytes(size_t index) const { return std::min(slot_bytes_, dialling_[index].slot_bytes) - kLineBytes; }

  // sender_failover.cc
  void take_report(Report report);
  bool own_is_awaited() const;
  bool may_wait_for_group() const;
  bool pieces_are_awaited() const;
  bool has_lost_message() const;
  std::string obstacle() const;
  uint64_t longest_stall_ns() const;
  void watch_own_link();
  void reopen_own_link();
  void abandon_own_link();
  void give_up(const std::string& why);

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
  bool reopens_ = false;  // the own link was abandoned, and the next is not open at both ends
  bool suspects_own_ = false;
  uint64_t now_ns_ = 0;  // when NCCL's latest call began
  uint64_t ask_at_ns_ = 0;
  // Reports in a row that show no progress, although both ends are being called.
  int own_stalls_ = 0;
  int stalls_ = 0;
  bool has_asked_ = false;
};

}  // namespace theseus::nccl_net::site
