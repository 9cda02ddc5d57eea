// Which of a rank's uneven all-to-alls on GPUs are put to a vote (count_tally.h). A vote makes the caller wait
// for all ranks, so there is about one a second, unless relays are being tried or used.
#pragma once

#include <cstdint>

namespace theseus {

class VotePace {
 public:
  // At each call. If it returns true, the vote stays due until accepted() or refused().
  bool is_due(uint64_t now_ns);
  // CountVote::call, how long to wait for the other ranks, and VoteTerms::skip.
  uint64_t call() const { return calls_; }
  uint64_t patience_ns() const;
  uint32_t proposed_skip() const;

  // `wanted`: relays ran or may win, which is equal on all ranks.
  void accepted(uint32_t skip, bool wanted);
  void refused();
  // A rank that has missed a call votes at other calls than the rest, until a vote is accepted by chance.
  bool seems_out_of_step() const { return refusals_ >= 6; }

 private:
  uint32_t left_ = 3;  // to skip; a program's first calls are slow and far apart
  uint32_t refusals_ = 0;
  uint32_t eager_ = 0;  // votes that follow without a skip
  uint64_t last_call_ns_ = 0;
  uint64_t gap_ns_ = 0;  // before that call
  uint64_t last_vote_ns_ = 0;
  uint64_t calls_ = 0;
};

}  // namespace theseus
