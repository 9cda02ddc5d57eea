// Decides whether the groups of sends and receives that the ranks are in form one all-to-all.
//
// A rank's group is full if it has one send to and one receive from every other rank, and no collective. That alone
// proves nothing: a peer may serve it with several groups, or with calls that it made earlier. So every send of a full
// group carries a ballot in its header, and a rank counts the ballots of the messages that it receives anyway.
//
// A ballot holds the sender's part of a checksum over all pairs of ranks: sends completed at one end, less receives
// completed at the other. The parts add up to 0 if every send of these groups meets a receive of these groups. Every
// rank then sees the same ballots, so either all of them find an all-to-all or none does.
#pragma once

#include <cstddef>
#include <cstdint>

namespace theseus {

// A group becomes a request only if some rank sends this much to other hosts, which hides the wait for the ballots.
inline constexpr size_t kSmallestGroupedRequest = 256 << 10;

// What a send carries if its group is not full.
inline constexpr uint32_t kNoBallot = 0;
// No ballot has this value. It marks the end of a send whose other bytes follow in the all-to-all.
inline constexpr uint32_t kRestFollows = 1;

// The sends and receives that one rank of a communicator has completed.
class TransferLedger {
 public:
  TransferLedger(int rank, int ranks) : rank_(rank), ranks_(ranks) {}

  void record(bool sends, int peer);
  // For a full group. `next_request` must be equal on all ranks too, since the all-to-all takes that id. `large`: this
  // rank sends at least kSmallestGroupedRequest to other hosts.
  uint32_t ballot(uint64_t next_request, bool large) const;

 private:
  int rank_;
  int ranks_;
  uint32_t balance_ = 0;
};

class GroupVote {
 public:
  enum class Verdict : uint8_t { Open, AllToAll, Separate };

  explicit GroupVote(int ranks) : missing_(ranks) {}

  // Once for every rank, this one included.
  void count(uint32_t ballot);
  // Separate as soon as one rank has no ballot, and also for an all-to-all that is small.
  Verdict verdict() const;

 private:
  int missing_;
  uint32_t checksum_ = 0;
  bool large_ = false;
  bool abstained_ = false;
};

}  // namespace theseus
