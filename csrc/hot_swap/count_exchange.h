// Carries the votes and answers of select/balance/count_tally.h. Rank 0's watch thread does the tally, so a rank gets
// its answer whatever the program of rank 0 is doing.
#pragma once

#include <condition_variable>
#include <functional>
#include <mutex>
#include <optional>
#include <string>

#include "select/balance/count_tally.h"

namespace theseus {

class CountExchange {
 public:
  using Send = std::function<void(int to, std::string bytes)>;
  CountExchange(const Topology& topology, int rank, Send send);

  // From one thread at a time. Returns the answer, and withdraws the vote if that takes longer than `patience_ns`.
  // `is_coming` is called now and then. If it fails or returns false, the wait ends, and no vote may follow.
  Result<std::string> vote(const CountVote& vote, uint64_t patience_ns, const std::function<Result<bool>()>& is_coming);
  // Whether such a vote would be accepted, as far as that is known within `patience_ns`. It commits this rank to
  // nothing, so it needs no answer. While an earlier answer is missing, it returns false at once.
  bool try_vote(const CountVote& vote, uint64_t patience_ns);
  void receive(int from, const std::string& bytes);

 private:
  void submit(int from, const std::string& message);

  const Send send_;
  std::mutex mutex_;  // guards what follows
  std::condition_variable answered_;
  std::optional<CountTally> tally_;  // on rank 0
  std::optional<std::string> answer_;
  bool has_given_up_ = false;  // on the next answer
};

}  // namespace theseus
