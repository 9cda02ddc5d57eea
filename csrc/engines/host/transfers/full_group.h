// A group with one send to and one receive from every other rank, while it is open whether all ranks are in such a
// group (select/balance/group_vote.h).
//
// The transfers run as ordinary ones, so the group ends whatever the peers do. Only its large sends to other hosts are
// held back, for a limited time. If the groups form an all-to-all, these sends are cut and their remainders become one.
#pragma once

#include <vector>

#include "engines/host/transfers/transfer_queues.h"
#include "select/balance/group_vote.h"

namespace theseus {

// What one communicator remembers of its sends and receives.
struct GroupHistory {
  TransferLedger ledger;
  // False after a hold that delayed a group for nothing, until the next group that forms an all-to-all.
  bool holds_sends = true;
};

class FullGroup {
 public:
  static bool is_full(const Team& team, std::span<const PeerTransfer> transfers);

  // `transfers` are full. They, `history` and `queues` outlive this. The caller advances `queues`.
  FullGroup(const Team& team, std::span<const PeerTransfer> transfers, uint64_t next_request, GroupHistory& history,
            TransferQueues& queues);

  // After each advance of the queues. Done: the vote is decided, and it is known how much of each transfer remains.
  Advance advance();
  // These after Done.
  bool forms_all_to_all() const { return verdict_ == GroupVote::Verdict::AllToAll; }
  // The transfers of that request, as AllToAllRun takes them.
  std::vector<PeerTransfer> remainders(uint32_t request) const;

 private:
  struct Part {
    const PeerTransfer* transfer;
    SendTransfer* large_send = nullptr;
    RecvTransfer* receive = nullptr;
    size_t remaining = 0;  // of a send that was cut
    bool counted = false;
  };
  void resume_sends();
  void apply_verdict();

  const Team& team_;
  GroupHistory& history_;
  std::vector<Part> parts_;
  GroupVote vote_;
  GroupVote::Verdict verdict_ = GroupVote::Verdict::Open;
  uint64_t hold_until_ns_ = 0;  // 0: no send is being held
  bool hold_expired_ = false;
};

}  // namespace theseus
