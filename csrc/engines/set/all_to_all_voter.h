// Agrees on the counts of some of a communicator's uneven all-to-alls on GPUs, by a vote of all ranks
// (select/balance/count_tally.h). Only these can be relayed. All other calls run as they are. Used under the
// communicator's lock.
#pragma once

#include <optional>
#include <span>

#include "engines/set/data_path.h"
#include "select/balance/group_vote.h"
#include "select/balance/vote_pace.h"

namespace theseus {

// The one call that a group's sends and receives amount to, if they are all on one stream, and there is one of each for
// every other rank. Whether the other ranks are in such groups is for the vote to tell.
std::optional<CheckedAllToAllV> as_all_to_all(std::span<const PointToPointCall* const> group, int rank, int ranks);

class AllToAllVoter {
 public:
  // The path has an adaptation. `nccl`: null where its kernels run the calls. Both outlive this.
  AllToAllVoter(DataPath& path, NcclEngine* nccl);

  // For each call that runs as it is.
  void record(const PointToPointCall& call) { ledger_.record(call.sends, call.peer); }
  void record_all_to_all();
  // Nothing: the call runs as it is.
  Result<std::optional<Request>> select(const CheckedAllToAllV& call);

 private:
  Result<std::string> vote(const CheckedAllToAllV& call);

  DataPath& path_;
  NcclEngine* const nccl_;
  const uint32_t scratch_bytes_;
  TransferLedger ledger_;
  VotePace pace_;
  bool warned_ = false;
};

}  // namespace theseus
