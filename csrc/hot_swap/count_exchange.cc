#include "hot_swap/count_exchange.h"

#include <chrono>
#include <utility>

#include "base/clock.h"

namespace theseus {

CountExchange::CountExchange(const Topology& topology, int rank, Send send) : send_(std::move(send)) {
  if (rank == 0 && topology.host_of_rank.size() <= kMostTalliedRanks) tally_.emplace(topology);
}

// Needs the mutex.
void CountExchange::submit(int from, const std::string& message) {
  if (!tally_.has_value()) return send_(0, message);
  for (CountTally::Answer& answer : tally_->take(from, message)) {
    if (answer.to == 0) {
      answer_ = std::move(answer.bytes);
    } else {
      send_(answer.to, std::move(answer.bytes));
    }
  }
}

void CountExchange::receive(int from, const std::string& bytes) {
  const std::lock_guard lock(mutex_);
  if (from == 0) {
    answer_ = bytes;
  } else if (tally_.has_value()) {
    submit(from, bytes);
  }
  answered_.notify_all();
}

bool CountExchange::try_vote(const CountVote& vote, uint64_t patience_ns) {
  std::unique_lock lock(mutex_);
  if (has_given_up_ && !answer_.has_value()) return false;
  answer_.reset();
  submit(0, vote.encode());
  has_given_up_ =
      !answered_.wait_for(lock, std::chrono::nanoseconds(patience_ns), [this] { return answer_.has_value(); });
  if (has_given_up_) submit(0, {});
  return !has_given_up_ && !std::exchange(answer_, std::nullopt).value_or("").empty();
}

Result<std::string> CountExchange::vote(const CountVote& vote, uint64_t patience_ns,
                                        const std::function<Result<bool>()>& is_coming) {
  const uint64_t withdraw_at = now_ns() + patience_ns;
  std::unique_lock lock(mutex_);
  submit(0, vote.encode());
  bool withdrawn = false;
  while (!answered_.wait_for(lock, std::chrono::milliseconds(20), [this] { return answer_.has_value(); })) {
    if (now_ns() >= withdraw_at && !std::exchange(withdrawn, true)) submit(0, {});
    lock.unlock();
    const Result<bool> coming = is_coming();
    lock.lock();
    if (!coming.ok()) return coming.status();
    if (!*coming) break;
  }
  return std::exchange(answer_, std::nullopt).value_or("");
}

}  // namespace theseus
