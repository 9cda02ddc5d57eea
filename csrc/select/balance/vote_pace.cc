#include "select/balance/vote_pace.h"

#include <algorithm>
#include <utility>

namespace theseus {
namespace {

constexpr uint64_t kVotePeriodNs = 1'000'000'000;
constexpr uint64_t kLeastPatienceNs = 100'000'000;
constexpr uint64_t kMostPatienceNs = 5'000'000'000;
// An expert layer makes small all-to-alls between its large ones.
constexpr uint32_t kEagerVotes = 8;
constexpr uint32_t kLongestSkipShift = 14;

}  // namespace

bool VotePace::is_due(uint64_t now_ns) {
  gap_ns_ = now_ns - std::exchange(last_call_ns_, now_ns);
  ++calls_;
  if (left_ == 0) return true;
  --left_;
  return false;
}

uint64_t VotePace::patience_ns() const { return std::clamp(gap_ns_, kLeastPatienceNs, kMostPatienceNs); }

// The interval at most doubles, because calls come in bursts. It is odd, so that it meets every call of a layer.
uint32_t VotePace::proposed_skip() const {
  const uint64_t in_period = kVotePeriodNs * calls_ / std::max<uint64_t>(last_call_ns_ - last_vote_ns_, 1);
  return static_cast<uint32_t>(std::min({in_period, uint64_t{2} * calls_, uint64_t{1} << kLongestSkipShift})) & ~1U;
}

void VotePace::accepted(uint32_t skip, bool wanted) {
  eager_ = wanted ? kEagerVotes : eager_ - std::min(eager_, 1U);
  left_ = eager_ > 0 ? 0 : skip;
  refusals_ = 0;
  calls_ = 0;
  last_vote_ns_ = last_call_ns_;
}

// One refusal is a late rank. Many are a program whose groups are no all-to-all, or differ between its ranks. The next
// vote is at a multiple of the interval, where ranks meet again that have begun to vote at different calls.
void VotePace::refused() {
  const uint32_t interval = 1U << refusals_;
  left_ = interval - 1 - static_cast<uint32_t>(calls_ % interval);
  refusals_ = std::min(refusals_ + 1, kLongestSkipShift);
}

}  // namespace theseus
