// Rank 0's part in finding out whether all ranks are in one uneven all-to-all on GPUs, and with what counts.
//
// The host never sees the messages of kernels, which therefore carry no ballots (group_vote.h). So each rank sends rank
// 0 a vote, and gets exactly one answer. A rank that does not want to wait any longer withdraws its vote, but still
// follows the answer: only rank 0 decides, so either all ranks get the counts or none does. An empty message is a
// withdrawal, and an empty answer a refusal.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "schedule/topology.h"

namespace theseus {

// Rank 0 has connections to all of them, and reads the counts of all pairs for each call.
inline constexpr int kMostTalliedRanks = 64;

// Rank 0's values count.
struct VoteTerms {
  uint32_t skip = 0;  // all-to-alls until the next vote
  uint32_t scratch_bytes = 0;
};

struct CountVote {
  uint32_t ballot = 0;
  uint64_t call = 0;  // counts its all-to-alls since the last vote that was accepted, from 1
  VoteTerms terms;
  std::vector<uint64_t> counts;  // the bytes that it sends to each rank, then those that it receives from each

  std::string encode() const;
};

struct AgreedCounts {
  VoteTerms terms;
  std::vector<uint64_t> relayable;  // for each rank: the bytes that relays could carry from it, and to it
  std::vector<uint64_t> of_host;    // CountVote::counts of each rank of the receiver's host

  static Result<AgreedCounts> decode(std::string_view answer, const Topology& topology, int rank);
};

class CountTally {
 public:
  explicit CountTally(const Topology& topology);

  struct Answer {
    int to;
    std::string bytes;
  };
  // A malformed vote is refused.
  std::vector<Answer> take(int from, std::string_view message);

 private:
  bool votes_match() const;
  std::vector<Answer> accept();
  std::vector<Answer> refuse();

  const std::vector<int> host_of_rank_;
  const std::vector<std::vector<int>> hosts_;
  std::vector<std::unique_ptr<CountVote>> votes_;  // by rank; null: it has not voted
  size_t voters_ = 0;
  uint64_t refused_call_ = 0;  // the latest; a rank that comes late to it need not wait for those that have gone on
};

}  // namespace theseus
