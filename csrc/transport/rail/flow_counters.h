// Counts the bytes sent over one rail to one NIC of another host, and the time that data waited. A NIC's health is its
// goodput while backlogged, so an idle NIC never appears slow.
//
// Each process has one table, in a memfd (FlowPage) that the host's agent may read: relaxed atomics, each consistent by
// itself. A flow is backlogged from the moment the backend refuses data until the peer's host has acknowledged all that
// was handed over. Time in which an unpaced receiver had no room is left out, as a peer that does not read is not a
// slow NIC. So is a long gap between two samples, in which the sender did not run, unless the backend
// had data throughout. Bytes and time are taken at the same
// samples, so their quotient holds over any interval.
#pragma once

#include <atomic>
#include <cstdint>
#include <string>
#include <vector>

#include "schedule/topology.h"

namespace theseus {

// A row of the table.
struct alignas(64) FlowCounters {
  static constexpr size_t kNameBytes = 64;  // with the closing zero

  char identity[kNameBytes] = {};  // host_identity() of the peer's host, shortened where it is too long
  char host[kNameBytes] = {};      // its name, for people
  uint32_t rail = 0;
  std::atomic<uint32_t> suspect{0};           // ports whose messages take other rails for now
  std::atomic<uint64_t> rescued_messages{0};  // of this rail that went over another
  std::atomic<uint64_t> rescued_bytes{0};
  NicId peer_nic = 0;
  std::atomic<uint64_t> detour_gains{0};  // how often the net plugin has measured its detour to be faster
  uint64_t reserved[3] = {};
  std::atomic<uint64_t> bytes{0};         // handed to the kernel, headers included
  std::atomic<uint64_t> acknowledged{0};  // of them, by the peer's kernel
  std::atomic<uint64_t> messages{0};      // handed over whole
  std::atomic<uint64_t> backlogged_ns{0};
  std::atomic<uint64_t> backlogged_bytes{0};  // acknowledged meanwhile
  std::atomic<uint64_t> backlogged_until{0};  // CLOCK_MONOTONIC up to which backlogged_ns counts
  std::atomic<uint64_t> backlogged_ports{0};
  uint64_t reserved_too = 0;

  // Counts [from, to), less what another port of the flow has counted already.
  void add_backlog(uint64_t from, uint64_t to);
};
static_assert(sizeof(FlowCounters) == 256);

// One port's contribution to its flow. One thread at a time uses it.
class FlowMeter {
 public:
  explicit FlowMeter(FlowCounters& flow) : flow_(flow) {}
  ~FlowMeter() { leave(); }
  FlowMeter(const FlowMeter&) = delete;
  FlowMeter& operator=(const FlowMeter&) = delete;

  void handed_over(uint64_t bytes, uint64_t messages) {
    handed_ += bytes;
    flow_.bytes.fetch_add(bytes, std::memory_order_relaxed);
    if (messages > 0) flow_.messages.fetch_add(messages, std::memory_order_relaxed);
  }
  // The socket, or its pacing, does not take what there is.
  void begin_backlog(uint64_t now);
  bool backlogged() const { return backlogged_; }
  // A sample from the backend: `unacknowledged` bytes remain of those handed over, and the receiver has stalled the
  // connection for `held_up_ns` in total. The backlog ends when nothing is `waiting` or unacknowledged.
  void sample(uint64_t now, uint64_t unacknowledged, uint64_t held_up_ns, bool waiting);
  uint64_t handed() const { return handed_; }
  uint64_t acknowledged() const { return acknowledged_; }
  // Ends the backlog.
  void leave();
  // The connection is gone, and what it has not delivered will never be acknowledged.
  void lose() {
    handed_ = handed_at_sample_ = acknowledged_;
    leave();
  }
  FlowCounters& flow() { return flow_; }

 private:
  FlowCounters& flow_;
  uint64_t handed_ = 0;
  uint64_t handed_at_sample_ = 0;
  uint64_t acknowledged_ = 0;
  uint64_t held_up_ns_ = 0;
  uint64_t counted_until_ = 0;
  uint64_t not_counted_ = 0;  // of what comes, because the receiver has held us up
  bool backlogged_ = false;
};

struct FlowSnapshot {
  std::string identity;
  std::string host;
  int rail = 0;
  NicId peer_nic = 0;
  uint64_t bytes = 0;
  uint64_t acknowledged = 0;
  uint64_t messages = 0;
  uint64_t backlogged_ns = 0;
  uint64_t backlogged_bytes = 0;
  uint64_t backlogged_ports = 0;
  uint64_t suspect = 0;
  uint64_t rescued_messages = 0;
  uint64_t rescued_bytes = 0;
  uint64_t detour_gains = 0;
};
FlowSnapshot snapshot_of(const FlowCounters& flow);

// The flow to the host of this identity, from this rail to that NIC. Made at first use, kept for the life of the
// process. `host`: its name, where that differs.
FlowCounters& flow_counters(const std::string& identity, int rail, const std::string& host = "", NicId peer_nic = 0);
// In order of identity, rail and peer NIC.
std::vector<FlowSnapshot> snapshot_flows();

}  // namespace theseus
