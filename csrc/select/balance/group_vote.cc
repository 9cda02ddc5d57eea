#include "select/balance/group_vote.h"

#include <array>

#include "base/hash.h"

namespace theseus {
namespace {

// A ballot is the checksum above these two bits.
constexpr uint32_t kBallotBit = 2;
constexpr uint32_t kLargeBit = 1;
constexpr int kChecksumShift = 2;

// Odd, so that no number of unmatched transfers of one pair below 2^30 adds up to 0.
uint32_t checksum_term(uint64_t first, uint64_t second) {
  const std::array<uint64_t, 2> words{first, second};
  return static_cast<uint32_t>(hash_bytes(reinterpret_cast<const char*>(words.data()), sizeof words)) | 1;
}

}  // namespace

void TransferLedger::record(bool sends, int peer) {
  balance_ += sends ? checksum_term(rank_, peer) : -checksum_term(peer, rank_);
}

// Each rank adds a term for its place in the order of requests, and subtracts the same term for its successor.
uint32_t TransferLedger::ballot(uint64_t next_request, bool large) const {
  const uint32_t order = checksum_term(~next_request, rank_) - checksum_term(~next_request, (rank_ + 1) % ranks_);
  return (balance_ + order) << kChecksumShift | kBallotBit | (large ? kLargeBit : 0);
}

void GroupVote::count(uint32_t ballot) {
  --missing_;
  abstained_ |= (ballot & kBallotBit) == 0;
  large_ |= (ballot & kLargeBit) != 0;
  checksum_ += ballot & ~(kBallotBit | kLargeBit);
}

GroupVote::Verdict GroupVote::verdict() const {
  if (abstained_) return Verdict::Separate;
  if (missing_ > 0) return Verdict::Open;
  return large_ && checksum_ == 0 ? Verdict::AllToAll : Verdict::Separate;
}

}  // namespace theseus
