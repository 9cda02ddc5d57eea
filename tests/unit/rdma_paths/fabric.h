// Two hosts' RDMA NICs and the network between them, on the simulated kernel's clock. libibverbs.cc is its interface.
//
// Time is modelled per work request. A NIC shares its link fairly among its queue pairs, reads a request's source when
// it transmits it, and repeats all that is unacknowledged after a loss. What is on the wire outlives its sender.
#pragma once

#include <array>
#include <cstdint>
#include <deque>
#include <optional>
#include <queue>
#include <string>
#include <vector>

#include "drivers/verbs/abi.h"
#include "unit/control_plane/simulated_kernel.h"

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

struct Nic : abi::Context, NicFaults {
  int host = 0;
  int rail = 0;
  abi::Device listed = {};
  abi::Channel channel = {};
  std::deque<struct Queue*> notified;
  uint32_t ece_options = 0;  // 0: it has no ECE
  Link wire, loopback;
  uint64_t drains = 0;      // how often all its writes have been forced out of PCIe's queues
  uint64_t sent_bytes = 0;  // that have arrived at another NIC
};

struct Domain {
  Nic* nic = nullptr;
  int users = 0;
};

struct Key : abi::Memory {
  int access = 0;
  bool alive = true;
};

struct Queue : abi::Queue {
  struct Entry {
    abi::Completion completion;
    Pair* pair;
    uint64_t frees;  // the pair's send queue up to this request; 0: it is of a receive
    uint64_t visible_at;
  };
  std::deque<Entry> entries;
  size_t capacity = 0;
  void* key = nullptr;
  bool armed = false;
  int users = 0;
};

struct WorkRequest {
  uint64_t id = 0;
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
  bool ll128 = false;
  bool inverted = false;  // the flags of its lines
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

struct Pair : abi::Pair {
  enum : int { kFailed = 6, kDestroyed };
  struct Packet {
    uint64_t sequence;
    uint64_t round;
    WorkRequest request;
    Cargo cargo;
  };

  Nic& nic() const { return *domain->nic; }
  uint64_t posted() const { return acknowledged + requests.size(); }

  Domain* domain = nullptr;
  Queue* queue = nullptr;
  abi::Capacity capacity = {};
  int state = 0;
  Pair* peer = nullptr;
  unsigned access = 0;
  uint32_t send_psn = 0, receive_psn = 0;
  uint32_t ece_options = 0;
  uint64_t timeout_ns = 0;
  int retries = 0;

  // Requests are numbered from 0.
  std::deque<WorkRequest> requests;  // the unacknowledged ones
  uint64_t freed = 0, acknowledged = 0, transmitted = 0;
  std::deque<Packet> packets;  // on the wire
  uint64_t last_arrival = 0;
  uint64_t round = 0;  // of retransmission
  int timeouts = 0;    // in a row
  bool will_repeat = false;
  bool awaits_link = false;
  uint64_t virtual_finish = 0;

  uint64_t received = 0;
  uint32_t receives = 0;       // that a write can use
  uint32_t held_receives = 0;  // with those whose completion has not been polled
  uint64_t receive_id = 0;
};

class Fabric final : public Hardware {
 public:
  enum : int { kProtectionError = 4, kFlushed = 5, kAccessError = 10, kRetriesExceeded = 12 };  // ibv_wc_status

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
  // Once all objects are destroyed.
  void start_anew();
  void fail(Pair& pair, int status);

  uint64_t latency_ns = 0;
  double firmware_seconds = 0;     // that a thread takes to make or connect a queue pair
  bool purges_completions = true;  // of a destroyed pair, as mlx5 does
  int nics_per_switch = 1;
  Dma* dma = nullptr;
  int objects = 0;      // domains, keys, queues and pairs that are alive
  uint64_t digest = 0;  // of every event and its time

  // --- For libibverbs.cc. Objects stay until start_anew(), so that a late use is found.
  uint64_t due() const override { return events_.empty() ? UINT64_MAX : events_.top().at; }
  void run_next() override;
  void send_next(Pair& pair);

  std::array<Nic, size_t{2} * kMostNics> nics = {};
  std::deque<Key> keys;
  std::deque<Queue> queues;
  std::deque<Pair> pairs;  // by number
  std::deque<Domain> domains;
  Kernel& kernel = Kernel::get();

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

  void schedule(uint64_t delay_ns, Kind kind, Pair& pair, uint64_t value = 0);
  bool allows(const Pair& pair, uint32_t key, uint64_t address, uint32_t bytes, int access) const;
  void serve(Link& link);
  void transmit(Pair& pair);
  void arrive(Pair& pair, const Pair::Packet& packet);
  bool execute(Pair& pair, const Pair::Packet& packet);
  void repeat_later(Pair& pair, const Pair::Packet& packet, Kind why);
  void repeat(Pair& pair, bool timed_out);
  void acknowledge(Pair& pair, uint64_t count);
  void complete(Pair& pair, uint64_t id, int status, uint64_t frees, uint32_t immediate = 0);
  void notify(Queue& queue);

  std::priority_queue<Event> events_;
  uint32_t order_ = 0;
  uint64_t began_ = 0;
};

// The function of libibverbs with this name, or null.
void* verbs_function(const std::string& name);

}  // namespace theseus::simulated
