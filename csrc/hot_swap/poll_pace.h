// How often this process looks at the job's log. Thread-safe.
//
// A poll only compares a counter in shared memory; the wake-up is what costs. So polls are frequent while requests run
// (0.3 % of a core), and rare in a process that makes none (0.1 %). Where many ranks share a core, all of them poll
// less often.
#pragma once

#include <algorithm>
#include <atomic>

namespace theseus {

class PollPace {
 public:
  // Of this host, in any communicator.
  static void note_ranks(int ranks, int cores) {
    const int slowness = ranks / (kRanksPerCore * cores);
    if (slowness > slowness_) slowness_ = slowness;
  }
  static double seconds(bool has_requests) {
    return std::min((has_requests ? kBusySeconds : kIdleSeconds) * slowness_, kLongestSeconds);
  }

 private:
  static constexpr double kBusySeconds = 0.005;
  static constexpr double kIdleSeconds = 0.020;
  static constexpr double kLongestSeconds = 0.2;
  static constexpr int kRanksPerCore = 2;  // that may poll at the full pace
  static inline std::atomic<int> slowness_{1};
};

}  // namespace theseus
