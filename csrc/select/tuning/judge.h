// Decides whether a challenger replaces the variant in use, by a sequential test on fresh pairs of measurements. No
// variant becomes a study's choice in another way, so the luckiest of many in a race gains nothing from its luck.
//
// Each pair gives two gains. That of the shortest times is free of the wait for late ranks, but flatters a variant that
// lets one rank finish early. That of the longest times is fair, but as noisy as the ranks are late. So the first
// counts unless the second contradicts it, and the second decides wherever it is clear enough.
//
// Long waits hide that contradiction. But where ranks take turns to be late, the shortest time is that of another rank
// from block to block. A gain that only the shortest times show must therefore hold in the worse block of most pairs.
//
// The better block of a side counts, because disturbances only add time. That overrates rail failover beside a far
// slower NIC, whose retries of that NIC stall some calls. There, repeated stalls count against the holder.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <vector>

namespace theseus {

class Judge {
 public:
  static constexpr size_t kMostPairs = 24;
  enum class Verdict : uint8_t { Open, Won, Lost };
  // Two blocks of one variant, as in RoundTimes.
  struct Side {
    std::array<double, 2> shortest;
    std::array<double, 2> longest;
  };

  // `sees_transfer`: false where the shortest times include the wait too.
  explicit Judge(bool sees_transfer = true) : sees_transfer_(sees_transfer) {}

  // A pair with a time of 0 only counts as a failed attempt. `may_stall`: the holder itself may cause its slow blocks.
  Verdict add(const Side& holder, const Side& challenger, bool may_stall = false);
  size_t pairs() const { return pairs_; }
  // The challenger's time over the holder's, as far as it is known; 0 without a measurement.
  double ratio() const;

 private:
  // Gains are differences of logarithms.
  struct Gains {
    std::vector<double> values;
    std::vector<double> variances;  // each estimated from the two blocks of one side

    double median() const;
    double variance() const;
    // How much better a true gain of `gain` explains the values than none does.
    double odds_of(double gain) const;
    // The same for a mixture of gains, from small to large.
    double odds() const;
    // The median is large, and far beyond the noise.
    bool is_clearly_large() const;
  };
  // Both blocks of all pairs in which the holder may stall.
  struct Stalls {
    size_t pairs = 0;
    int surplus = 0;  // the pairs with a stall of the holder, less those with one of the challenger
    double held = 0;  // sums of the shortest times
    double offered = 0;
    double saved = 0;  // by the challenger, in the longest times

    void add(const Side& holder, const Side& challenger);
  };
  Verdict verdict() const;
  bool is_hopeless() const;
  bool is_contradicted() const;
  // The shortest times show a gain, but not in the worse block of most pairs.
  bool gains_only_at_best() const;
  // The holder may stall, and is not clearly ahead in the better blocks.
  bool may_win_by_stalls() const;
  bool wins_by_stalls() const;

  bool sees_transfer_;
  Gains by_shortest_;
  Gains by_longest_;
  Stalls stalls_;
  size_t pairs_ = 0;
  size_t worse_blocks_won_ = 0;  // pairs in which the challenger's worse block has beaten the holder's
};

}  // namespace theseus
