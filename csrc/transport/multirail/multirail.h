// A rank's connections to ranks on other hosts, over every rail of a NetBackend. This layer adds what every backend
// shares: failover, priorities, pacing and flow counters.
//
// A port is one direction to one peer on one rail and channel; its sender connects at first use. progress() moves what
// can move, and only wait() and flush() sleep. One thread at a time uses the object and its ports.
#pragma once

#include <algorithm>
#include <atomic>
#include <deque>
#include <functional>
#include <limits>
#include <memory>
#include <string>
#include <unordered_map>
#include <vector>

#include "base/clock.h"
#include "base/result.h"
#include "priority/coflow.h"
#include "transport/multirail/departures.h"
#include "transport/multirail/failover.h"
#include "transport/multirail/parallel_rails.h"

namespace theseus {

struct RemotePeer {
  std::string host;                // for error messages
  std::string identity;            // host_identity() of its host; flows are counted by it, and hidden if empty
  std::vector<RailAddress> rails;  // by the peer's rail
  std::vector<NicId> nics = {};    // likewise, for the flow counters; may be empty
  PeerRails paired = {};           // empty: the rails that both ranks have, by position
};

struct MultiRailOptions {
  size_t slot_bytes = 0;  // the longest message
  int slots = 0;          // messages that a sender can commit before its receiver takes any
  bool failover = true;
  int own_rails = std::numeric_limits<int>::max();  // at most so many carry traffic to a peer; the others are backups
  int counted_rails = std::numeric_limits<int>::max();  // the flows of later rails are hidden
  Clock clock = now_ns;
  Pacing* pacing = nullptr;         // null: no virtual NICs
  EventLoop* background = nullptr;  // the thread that makes progress between requests; null: none does
  Egress* egress = nullptr;         // where communicators take turns on rails; null: this host's
  // The connections of these ranks may end without a failure. Null: only a broken connection tells that a peer has
  // ended, so none is replaced.
  std::shared_ptr<Departures> departures = nullptr;
  int threads = 0;  // RailThreads that may help with long messages
  // The urgency of a coflow's key at the job's present level; called from any thread. Null: levels do not change.
  std::function<Urgency(uint64_t key)> rank_anew = nullptr;
  double patience = 0;  // seconds for which a peer may be out of reach, if above THESEUS_HEARTBEAT_TIMEOUT
  // For a user that replaces plain sockets, and may end without deliver(). Patience holds from the first message on,
  // and what the kernel has taken stays with it while no rail delivers anything.
  bool like_plain_tcp = false;

  // With the failover, virtual NICs and watch thread that this process's settings give.
  static Result<MultiRailOptions> of_this_process(size_t slot_bytes, int slots);
};

class MultiRail {
 public:
  // `peers` by rank; the own entry is unused.
  MultiRail(std::unique_ptr<NetBackend> backend, int rank, std::vector<RemotePeer> peers, MultiRailOptions options);

  // Made at first use. `rail` counts the pairs of NICs that lead to the peer. Where there are too few, rails share a
  // pair, but never a port. `longest_message`, if it is known at first use, sizes the backend's buffer.
  Result<SendPort*> send_port(int peer, int rail, int channel, size_t longest_message = 0);
  Result<RecvPort*> recv_port(int peer, int rail, int channel);
  // True until a port is asked for.
  bool empty() const { return send_ports_.empty() && recv_port_count_ == 0; }

  // Lets NICs read and write this memory (SendPort::post_reference, RecvPort::post_buffer) for as long as this object
  // exists. Ranges must not overlap. HostRanges need no such call.
  Result<const MemoryRegion*> register_memory(const MemoryRange& range);
  // Ends that sooner. No message may have a payload in the range.
  void deregister_memory(const void* start);
  // These bytes, with the region that they are registered in, if any.
  Payload payload_at(const void* data, size_t bytes);
  // These four from any thread. backend_rail(): the NIC that send_port() and recv_port() take for this rail.
  bool registers_memory() const { return context_.backend->registers_memory(); }
  int backend_rails() const { return context_.backend->rails(); }
  int backend_rail(int peer, int rail) const;
  Status check_gpu_direct(int rail, const std::string& gpu) const {
    return context_.backend->check_gpu_direct(rail, gpu);
  }
  // Before the first port, on all ranks or none: every message gets a post_buffer(), which its sender may wait for.
  void post_all_buffers() { context_.offers_always = true; }
  // Whether a NIC has yet to deliver a registered payload to a rank that has not left.
  bool delivering_registered();

  // The urgency of all that is sent from now on. Between two chunks, this host's less urgent connections on the same
  // rail yield to the more urgent. As long as every urgency is the default, all share.
  // A higher level of the job also holds for what the backend has yet to deliver.
  void set_urgency(const Urgency& urgency);
  // Takes over the job's present level, for a user that does not watch it.
  void follow_level();

  // Moves what can move on all connections. Returns the first failure, for good; a RemoteError names peer and rail.
  Status progress();
  // Sleeps until progress() may have work, or for `nanoseconds` (negative: no limit).
  void wait(long nanoseconds);
  // After this many polls that found nothing, wait() is cheaper.
  int empty_polls() const;
  // How long to wait() in a call that has found nothing for `waited_ns`, and that waits for this network only.
  long idle_sleep_ns(uint64_t waited_ns) const;
  // Returns when all committed messages are handed over to the backend, and lends.
  Status flush(const Deadline& deadline);
  // The user stops calling progress(). The background thread takes over until the next use.
  Status lend();
  // Whether a committed message has yet to be handed over.
  bool pending();
  // The same without those that only wait to be resent from a copy, which a call leaves to lend(). They may have
  // arrived with only their acknowledgement lost, and a receiver that has all it needs reads no more. Where the
  // backend's buffers end with the process, as over RDMA, it includes every message that has not arrived.
  bool holds_up_call();
  // Adds the ranks that such messages are for.
  void list_pending(std::vector<int>& ranks);
  // Whether the peer of `port`, one of this object's, has left and all that it sent there has been taken.
  bool exhausted(RecvPort& port);
  // Before a rank leaves, from any thread: waits until the peers' hosts have what was lent, so that it can still be
  // resent. It does not wait for a receiver that has no room. It covers every MultiRail with these departures.
  static Status deliver(const Departures& departures, const Deadline& deadline) {
    return BackgroundProgress::deliver(&departures, deadline);
  }
  // For how long an outage of this length may hold messages up: a connection may then be silent, and must be replaced.
  static double seconds_to_outlast(double outage_seconds);
  // This rank sends no more: its peers find the end of each connection behind what was handed over. The host
  // memory that ports have borrowed is the caller's again.
  void shut_down();

 private:
  const PeerRails& rails_to(int peer) const { return peers_[static_cast<size_t>(peer)].paired; }
  bool fails_over_to(int peer) const { return failover_enabled_ && rails_to(peer).pairs.size() > 1; }
  int pair_of(int peer, int rail) const;
  Result<Route> route_of_port(int peer, int rail, int channel) const;
  Result<Route> route_to(int peer, int pair, int channel) const;
  Result<RailRecvPort*> open_recv_port(Result<Route> route);
  bool pending(const RailSendPort& port) const;
  bool holds_up_call(RailSendPort& port) const;
  bool unsettled() const;
  void record(const Status& status, int peer);
  void record_state(RailSendPort& port);
  void check_connections(uint64_t now);
  void check_idle_connections(uint64_t now);
  Status check_reachable(const RailSendPort& port, uint64_t now) const;
  void move_in_parallel();
  void send_all(bool also_deferred);
  void receive_ahead(uint64_t now);
  void announce_waiting();
  void acknowledge();
  void mark_undelivered_if_raised(const Urgency& urgency);
  BackgroundProgress::Work progress_in_background();
  void read_in_background();
  bool delivering(const RailSendPort& port) const;

  RailContext context_;  // first, so that the backend outlives the connections
  const int rank_;
  const std::vector<RemotePeer> peers_;
  const int own_rails_;
  const int counted_rails_;
  const bool failover_enabled_;
  EventLoop* const background_loop_;
  Egress* egress_;
  const std::function<Urgency(uint64_t)> rank_anew_;
  bool takes_turns_ = false;  // an urgency has been set
  Urgency urgency_;
  std::deque<Rail> rails_;
  ParallelRails parallel_;
  std::unordered_map<uint64_t, std::unique_ptr<RailSendPort>> send_ports_;
  std::unordered_map<uint64_t, std::unique_ptr<RailRecvPort>> recv_ports_;
  RailFailover failover_;
  FailoverReceiver failover_receiver_;
  RailDepartures departures_;
  uint64_t receive_ahead_at_ns_ = 0;
  uint64_t check_idle_at_ns_ = 0;
  uint64_t arrivals_seen_ = 0;              // by read_in_background()
  std::atomic<size_t> recv_port_count_{0};  // the background thread may open a port
  bool received_ahead_ = false;             // since the last wait()
  WaitSet waits_;
  Status status_;
  BackgroundProgress background_;  // last, so that it stops first
};

}  // namespace theseus
