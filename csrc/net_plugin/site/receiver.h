// The receiving end of a wrapped connection (protocol.h). It follows the sender's decisions.
#pragma once

#include "net_plugin/site/end.h"

namespace theseus::nccl_net::site {

class Receiver final : public WrappedEnd {
 public:
  using WrappedEnd::WrappedEnd;

  Status open() override;
  Result<bool> establish() override;
  Result<Request*> post(std::span<const Buffer> buffers) override;
  Result<Request*> flush(std::span<const Buffer> buffers) override;
  Result<bool> test(Request& request, int* sizes) override;

 private:
  struct Arrival {
    void add(size_t from, size_t to);

    uint64_t number = 0;
    bool divided = false;
    size_t bytes = SIZE_MAX;               // until that is known
    size_t filled = 0;                     // from the start, without a gap
    std::map<size_t, size_t> beyond = {};  // the starts and ends of further parts
    int copies = 0;                        // that the loopback is making
  };
  // A receive, or a flush, which has no arrivals.
  struct Operation : Request {
    bool has_arrived(size_t index) const;

    std::vector<Buffer> buffers;
    std::vector<Arrival> arrivals;
    void* request = nullptr;
  };
  struct Lane {
    struct Slot {
      void* request = nullptr;
      Arrival* copying = nullptr;
      uint64_t ticket = 0;
    };

    std::unique_ptr<Link> link;
    std::array<Slot, kLaneSlots> slots = {};
    uint64_t announced = 0;  // pieces
    uint64_t posted = 0;
    uint64_t received = 0;
    uint64_t placed = 0;
  };

  bool take(uint32_t kind, WireReader& in) override;
  bool drain_lanes(bool cancels) override;
  bool uses(const void* region) const override;
  void switch_division(WireReader& in);
  void send_report();
  Operation& add_operation(std::span<const Buffer> buffers, void* request);
  void advance();
  void test_own(Operation& receive);
  bool is_received(Operation& receive);
  bool reopen(uint32_t lane, uint32_t attempt);
  void announce(uint32_t link, uint32_t attempt, const Link& listening);
  void advance_lane(size_t index);
  void post_slots(size_t index);
  void place(size_t index, size_t bytes);

  std::list<Operation> open_;
  std::list<Operation> unused_;  // so that a healthy connection allocates nothing
  Report state_;
  bool has_news_ = false;
  bool divides_ = false;
  std::map<int, uint64_t> divided_from_;    // by tag
  std::map<uint32_t, uint32_t> to_reopen_;  // the attempts, by lane; 0: it only closes
  size_t paths_ = 0;
  std::array<Lane, kMaxPaths> lanes_;
};

}  // namespace theseus::nccl_net::site
