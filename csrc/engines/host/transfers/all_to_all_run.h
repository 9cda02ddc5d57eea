// An uneven all-to-all on the host whose large messages may be relayed.
//
// Small messages and those inside the host start at once. Meanwhile the ranks of the host give each other their counts,
// from which each plans its part of the large ones (select/balance/relay_planner.h). Every pair of ranks still
// exchanges one direct message, an empty one if its bytes are relayed, so that calls that do not match are found there.
#pragma once

#include <vector>

#include "engines/host/execution/relay_execution.h"
#include "engines/host/transfers/transfer_queues.h"
#include "engines/plans/all_to_all_selector.h"

namespace theseus {

// Whether a communicator's network is so slow that a copy inside the host costs next to nothing. Each rank sends its
// opinion with its direct messages, so after every call all ranks have counted the same majority.
struct NetworkPace {
  bool slow_here = false;  // in this rank's last large call
  bool slow = false;       // for most ranks
};

class AllToAllRun {
 public:
  // `transfers`: one send to and one receive from each other rank, on the collective channel. `request` has a planner.
  // `pace` and `queues` outlive this, and the caller advances `queues`.
  AllToAllRun(const Team& team, AllToAllChoice request, std::span<const PeerTransfer> transfers, NetworkPace& pace,
              TransferQueues& queues);

  Advance advance();
  // After Blocked: adds what it waits for, apart from the queues.
  void list_awaited(Awaited& awaited) { relays_.list_awaited(awaited); }
  const Status& status() const { return relays_.status().ok() ? status_ : relays_.status(); }

  // When this and the queues are done: updates the pace.
  void finish();
  // Whether some of this host's traffic was relayed.
  bool relayed() const { return relayed_; }

 private:
  // Where a rank of this host has its counts in `counts_`.
  std::span<uint64_t> row_of(int rank);
  void start_direct(PeerTransfer transfer);
  Status start_large_messages();

  const Team& team_;
  const AllToAllChoice request_;
  NetworkPace& pace_;
  TransferQueues& queues_;
  std::vector<uint64_t> counts_;                 // as RelayPlanner::plan takes them
  std::vector<const RecvTransfer*> counts_due_;  // the rows that have not arrived
  std::vector<PeerTransfer> large_;
  std::vector<const RecvTransfer*> receives_;  // the direct one from each rank
  RelayExecution relays_;
  uint64_t large_since_ns_ = 0;  // when the large messages started
  bool planned_ = false;
  bool relayed_ = false;
  Status status_;
};

}  // namespace theseus
