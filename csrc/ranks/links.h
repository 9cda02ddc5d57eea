// Every connection of one communicator, whichever way it goes: shared memory inside a host, RDMA or TCP between hosts.
#pragma once

#include <time.h>

#include <algorithm>
#include <atomic>
#include <map>
#include <memory>
#include <optional>
#include <vector>

#include "base/clock.h"
#include "bootstrap/control/control_plane.h"
#include "priority/coflow.h"
#include "ranks/priority/coflow.h"
#include "ranks/priority/queue_slack.h"
#include "transport/multirail/multirail.h"
#include "transport/peer.h"
#include "transport/port_source.h"
#include "transport/shm/core_sharing.h"
#include "transport/shm/segment.h"
#include "transport/shm/shm_port.h"

namespace theseus {

// The longest message of host memory, unless THESEUS_SLOT_BYTES is less.
size_t default_slot_bytes(int ranks);

// process_vm_readv costs a system call: below this a copy through a slot is quicker.
inline constexpr size_t kSmallestFetch = 16 << 10;

// A rank that waits for sockets is not woken by a doorbell, so it looks at shared memory by itself: after these times
// at least and at most, and between them after as long as it has waited already. Many ranks that look often take the
// cores.
inline constexpr uint64_t kShortestMixedSleepNs = 50'000;
inline constexpr uint64_t kLongestMixedSleepNs = 1'000'000;

// The same without anything that could wake it.
inline void nap(uint64_t waited_ns) {
  const timespec time{0, static_cast<long>(std::clamp(waited_ns, kShortestMixedSleepNs, kLongestMixedSleepNs))};
  nanosleep(&time, nullptr);
}

class Links final : public PortSource {
 public:
  // `peers` by rank. Usable after open_segment() and open_network().
  Links(int rank, const std::vector<Peer>& peers, const Topology& topology);
  ~Links() override;

  // The lowest local rank makes the host's segment, and hands it to the others, which wait for it here. It goes on
  // doing so, or refusing them, until stop_sharing_segment().
  Status open_segment(const CommId& id, const Deadline& deadline);
  void stop_sharing_segment();
  Status open_network(const CommId& communicator, std::shared_ptr<Departures> departures);

  Result<SendPort*> send_port(int peer, int rail, int channel) override;
  Result<RecvPort*> recv_port(int peer, int rail, int channel) override;

  // The connections to other hosts, which are the taker's from here on; null where there are none.
  std::unique_ptr<MultiRail> release_network() { return std::move(network_); }
  bool is_local(int peer) const { return local_index_[peer] >= 0; }
  // Whether process_vm_readv works on every local peer (by trying it). Only if it does on all ranks may it be used.
  bool can_fetch() const;
  void allow_fetch(bool allowed) { fetch_allowed_ = allowed; }
  // Equal on all local ranks.
  bool may_fetch() const { return fetch_allowed_; }
  const char* transport_to(int peer) const;
  size_t slot_bytes() const { return slot_bytes_; }
  size_t network_slot_bytes() const { return network_slot_bytes_; }
  int local_ranks() const { return local_ranks_; }
  // More local ranks than cores that they may run on.
  bool crowded() const { return local_ranks_ > local_cores_; }
  // For a crowded rank that waits for local ranks in collective `request`: whether it should yield its core at once.
  bool is_core_needed(uint32_t request, Awaited& awaited);
  Segment* segment() const { return segment_.get(); }  // null where this rank is alone on its host

  bool uses_network() const { return network_in_use_; }
  Status progress() {
    if (!network_in_use_) return {};
    if (priority_changes.load(std::memory_order_relaxed) != changes_seen_) [[unlikely]]
      set_urgency(Ranking().of(urgency_.key));
    if (priorities_in_use()) [[unlikely]]
      set_yielding(thread_yields());
    return network_->progress();
  }
  // How often a call that uses the network polls in vain before it sleeps.
  int network_spins() const { return network_->empty_polls(); }
  // Whether each such poll is a system call, as it is not over RDMA.
  bool polls_sockets() const { return !network_->registers_memory(); }
  // Sleeps a short while, until something may have moved; `ready` is asked once more before. `waited_ns`: how long the
  // caller has found nothing so far.
  template <class Ready>
  void sleep(Ready&& ready, uint64_t waited_ns) {
    if (network_in_use_) {
      const uint64_t mixed = std::clamp(waited_ns, kShortestMixedSleepNs, kLongestMixedSleepNs);
      network_->wait(segment_ != nullptr ? static_cast<long>(mixed) : network_->idle_sleep_ns(waited_ns));
    } else if (segment_ != nullptr) {
      sleep_on(segment_->rank_page(local_index_[rank_]), ready);
    } else {
      nap(waited_ns);
    }
  }
  // Of what is sent to other hosts from here on (MultiRail). Follows the job's level, also while it is being sent.
  void set_urgency(const Urgency& urgency);
  // Whether that is replaced by the lowest level, for a call inside its slack.
  void set_yielding(bool yielding) {
    if (yielding_ == yielding) return;
    yielding_ = yielding;
    set_urgency(Ranking().of(urgency_.key));
  }
  Status flush(const Deadline& deadline) { return network_in_use_ ? network_->flush(deadline) : Status(); }
  // As MultiRail::lend(). A failure fails the communicator, at the next use or in the background.
  void lend() { (void)end_call(); }
  // The same with that failure, once nothing holds up the call.
  Status end_call() { return network_in_use_ ? network_->lend() : Status(); }
  // Whether the kernel has yet to take something that was sent, and the ranks that this is for.
  bool holds_up_call() const { return network_in_use_ && network_->holds_up_call(); }
  void list_awaited(Awaited& awaited) const { network_->list_pending(awaited.ranks); }

  // Whether all that the peer of `port`, which has left, sent there has been taken.
  bool exhausted(RecvPort& port) { return is_local(port.peer()) ? port.peek() == nullptr : network_->exhausted(port); }
  // Buffers that `rank` passed by reference are not read any more (RecvPort::peek). From any thread.
  void withdraw_references(int rank);
  // This rank sends no more, and its buffers are its program's again. What it has sent otherwise still arrives.
  void close();

 private:
  size_t largest_fetch() const;
  Status check_network() const;
  Status share_segment(const CommId& id, const SegmentGeometry& geometry);
  Status fetch_segment(const CommId& communicator, int leader, const Peer& peer, const SegmentGeometry& geometry,
                       const Deadline& deadline);
  ReferencePolicy references_to(int peer) const;

  // To one peer on one channel.
  struct Pair {
    std::unique_ptr<ShmSendPort> send;
    std::unique_ptr<ShmRecvPort> recv;

    void link() const {
      if (send != nullptr && recv != nullptr) recv->trade_with(*send);
    }
  };

  int rank_;
  std::vector<Peer> peers_;
  Topology topology_;
  std::vector<int> local_index_;  // by rank; -1: on another host
  int local_ranks_ = 0;
  int local_cores_ = 1;
  size_t slot_bytes_ = 0;
  size_t network_slot_bytes_ = 0;
  std::unique_ptr<Segment> segment_;
  std::optional<CommId> shared_as_;       // while the segment is handed out
  std::vector<std::map<int, Pair>> shm_;  // by rank and channel
  std::optional<CoreSharing> cores_;      // with a segment
  std::unique_ptr<MultiRail> network_;
  bool network_in_use_ = false;
  Urgency urgency_;
  bool yielding_ = false;
  uint32_t changes_seen_ = 0;  // seen when that was told
  bool fetch_allowed_ = false;
};

}  // namespace theseus
