// Two hosts' RDMA NICs and the network between them, on the simulated kernel's clock. It is a wire of the emulated
// libibverbs.
//
// Time is modelled per work request. A NIC shares its link fairly among its queue pairs, reads a request's source when
// it transmits it, and repeats all that is unacknowledged after a loss. What is on the wire outlives its sender.
#pragma once

#include <array>
#include <cstdint>
#include <deque>
#include <memory>
#include <queue>
#include <string>
#include <vector>

#include "drivers/verbs/abi.h"
#include "unit/control_plane/simulated_kernel.h"
#include "unit/leveller_shim/emulator/core/core.h"

namespace theseus::simulated {

namespace abi = verbs::abi;

inline constexpr int kMostNics = 8;        // of a host
inline constexpr double kBytesPerNs = 50;  // 400 Gbit/s

// Fails the test. Only the first problem of a run is shown, since the others follow from it.
void report(const std::string& problem);
inline bool require(bool holds, const char* problem) {
  if (!holds) report(problem);
  return holds;
}

struct Pair;

// The way out of a NIC, or its way to itself.
struct Link {
  std::vector<Pair*> waiting;
  bool busy = false;
  uint64_t virtual_time = 0;  // of fair queueing, in bytes
};

// Faults may overlap, so most are counted.
struct NicFaults {
  double speed = 1;
  double loopback_speed = 1;
  int mute = 0;  // what it sends is lost
  int deaf = 0;
  int down = 0;
  int no_loopback = 0;
  int refuses = 0;  // new queue pairs and work requests
  int late = 0;     // what it sends is held up for longer than a sender waits
  int lags = 0;     // it acknowledges a write long before the receive's completion appears
  bool hides_completions = false;
};

struct Nic : emulated::Device, NicFaults {
  int event_fd = -1, channel_fd = -1;
  Link wire, loopback;
  uint64_t drains = 0;      // how often all its writes have been forced out of PCIe's queues
  uint64_t sent_bytes = 0;  // that have arrived at another NIC
};

struct WorkRequest {
  abi::Segment local = {};
  uint64_t remote = 0;
  uint32_t remote_key = 0;
  uint32_t immediate = 0;
  int opcode = 0;
  bool signalled = false;
};

// What a write carries: its bytes, or a label that stands for them.
struct Cargo {
  std::string bytes = {};
  uint64_t label = 0;
  uint32_t offset = 0;
};

// How NICs access memory. Tests override it to check each access, and to spare the copies of long messages.
class Dma {
 public:
  virtual ~Dma() = default;
  virtual Cargo read(const Nic& nic, const WorkRequest& request);
  virtual void write(const Nic& nic, const WorkRequest& request, const Cargo& cargo);
  // An RDMA read over a loopback.
  virtual void fetch(const WorkRequest& request);
  virtual void deregistered(uint64_t /*address*/, size_t /*bytes*/) {}
};

struct Pair : emulated::Pair {
  struct Packet {
    uint64_t sequence;
    uint64_t round;
    WorkRequest request;
    Cargo cargo;
  };

  Nic& nic() const { return *static_cast<Nic*>(device); }

  Pair* peer = nullptr;
  std::deque<WorkRequest> requests;  // what the unfinished ones carry
  uint64_t transmitted = 0;
  std::deque<Packet> packets;  // on the wire
  uint64_t last_arrival = 0;
  uint64_t round = 0;  // of retransmission
  int timeouts = 0;    // in a row
  bool will_repeat = false;
  bool awaits_link = false;
  uint64_t virtual_finish = 0;
  uint64_t received = 0;
};

// A call that hardware would refuse as the caller's mistake fails the test.
class Fabric final : public emulated::Core, public Hardware {
 public:
  static Fabric& get();
  Fabric();

  // --- For tests.
  Nic& nic(int host, int rail) { return nics[host * kMostNics + rail]; }
  // Below one PCIe switch, with their GPU.
  bool are_near(const Nic& one, const Nic& other) const {
    return one.host == other.host && one.rail / nics_per_switch == other.rail / nics_per_switch;
  }
  // Makes a descriptor of a NIC readable.
  void raise(int fd);
  void mend();
  // As the kernel counts locked memory: once for each registration.
  size_t registered_bytes() const;
  // Once all objects are destroyed.
  void start_anew();

  uint64_t latency_ns = 0;
  double firmware_seconds = 0;  // that a thread takes to make or connect a queue pair
  int nics_per_switch = 1;
  size_t lockable_bytes = SIZE_MAX;
  Dma* dma = nullptr;
  uint64_t digest = 0;  // of every event and its time

  std::array<Nic, size_t{2} * kMostNics> nics = {};
  // By number. They stay until start_anew(), since what is on the wire outlives its sender.
  std::vector<std::shared_ptr<Pair>> pairs;
  Kernel& kernel = Kernel::get();

  // --- For the kernel.
  uint64_t due() const override { return events_.empty() ? UINT64_MAX : events_.top().at; }
  void run_next() override;

  // --- For libibverbs.
  int post_send(ibv_qp* qp, ibv_send_wr* request, ibv_send_wr** bad) override;
  bool has_dscp(const ibv_ah_attr& /*address*/) override { return true; }
  int resolve(const ibv_ah_attr& /*address*/) override { return 0; }
  int open_counter(emulated::Device& device, bool of_channel) override;
  bool count_down(int fd) override;
  bool is_down(const emulated::Device& device) const override { return static_cast<const Nic&>(device).down > 0; }

 private:
  enum class Kind : uint8_t { Transmitted, Arrived, Acknowledged, Refused, TimedOut, RnrOver, Visible };
  struct Event {
    uint64_t at;
    uint32_t order;
    Kind kind;
    Pair* pair;
    uint64_t value;

    bool operator<(const Event& other) const { return at != other.at ? at > other.at : order > other.order; }
  };

  void misused(const char* mistake) override { report(mistake); }
  void count_up(int fd) override { raise(fd); }
  std::shared_ptr<emulated::Pair> new_pair(emulated::Device* device) override;
  int prepare(emulated::Pair& base, ibv_qp_state to, const ibv_qp_attr& attributes, int mask) override;
  void carry(emulated::Pair& pair, const ibv_send_wr& request) override;
  void drop_requests(emulated::Pair& pair) override { static_cast<Pair&>(pair).requests.clear(); }
  void completed(emulated::Pair& pair, emulated::Queue& queue) override;
  bool is_visible(const emulated::Queue& queue, const emulated::Queue::Entry& entry) const override;
  void deregistered(const emulated::Region& region) override;
  void destroyed(emulated::Pair& pair) override;

  void schedule(uint64_t delay_ns, Kind kind, Pair& pair, uint64_t value = 0);
  void send_next(Pair& pair);
  void serve(Link& link);
  void transmit(Pair& pair);
  void arrive(Pair& pair, const Pair::Packet& packet);
  bool execute(Pair& pair, const Pair::Packet& packet);
  void repeat_later(Pair& pair, const Pair::Packet& packet, Kind why);
  void repeat(Pair& pair, bool timed_out);
  void acknowledge(Pair& pair, uint64_t count);

  std::priority_queue<Event> events_;
  uint32_t order_ = 0;
  uint64_t began_ = 0;
};

}  // namespace theseus::simulated
