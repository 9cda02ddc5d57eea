// Cuts one transfer into messages, and spreads them over the rails to its peer.
//
// The rails take turns, and all of them end in the same round. The receiver learns each rail from the message before,
// so only the sender needs the weights. The first message is always on rail 0, and is empty if that rail has no share.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace theseus {

// A transfer up to this size goes over rail 0 whatever the weights are: an empty message first would cost as much.
inline constexpr size_t kLargestUnstriped = 2 << 10;
// A smaller transfer goes over one rail, the first of the greatest weight.
inline constexpr size_t kSmallestSplit = 64 << 10;
// A message names the next rail in one byte.
inline constexpr size_t kMaxStripedRails = 256;

class Striping {
 public:
  // `weights`: by rail, not all 0; empty: everything goes over rail 0. No message is longer than `piece_bytes`.
  Striping(size_t bytes, size_t piece_bytes, std::span<const uint64_t> weights);

  // The rail and the length of the next message.
  size_t rail() const { return rail_; }
  size_t piece() const;
  // The rail of the message after it.
  size_t next_rail() const;
  // The next message has been sent.
  void pop();

 private:
  struct Share {
    size_t left;
    size_t piece;
  };
  const Share& share() const { return shares_.empty() ? only_ : shares_[rail_]; }

  Share only_;
  std::vector<Share> shares_;  // by rail; empty: `only_` is rail 0's
  size_t rail_ = 0;
};

// The rails of one of `ways` equal streams of messages, each of which has the rail of its number as its own. Together
// they load the rails by `weights`, and leave their own no more often than that takes.
class RailTurns {
 public:
  RailTurns() = default;
  RailTurns(std::span<const uint64_t> weights, size_t ways, size_t way);

  size_t next();

 private:
  std::vector<uint64_t> shares_;  // by rail
  std::vector<int64_t> credits_;
  int64_t total_ = 0;
};

}  // namespace theseus
