// How often one wait polls sockets in vain before it sleeps. Pure.
#pragma once

#include <algorithm>

namespace theseus {

// Each such poll is a system call, whose time the program's computation lacks. Polling pays while the peer's processor
// is the limit, but not while the wire is: the next message then comes too late, every time. So the limit is halved
// after polls that have ended in a sleep, and doubled after those that have found something.
class SpinLimit {
 public:
  // Whether to poll again after so many empty polls in a row, counted from 1. `most`: the limit while polling pays.
  bool allows(int empty_polls, int most) {
    if (empty_polls == 1) halvings_ = std::clamp(halvings_ + (has_slept_ ? 1 : -1), 0, kMostHalvings);
    // One further poll remains, by which the wait notices that polling pays again.
    has_slept_ = empty_polls >= std::max(most >> halvings_, std::min(most, 2));
    return !has_slept_;
  }

 private:
  static constexpr int kMostHalvings = 4;

  int halvings_ = 0;
  bool has_slept_ = false;
};

}  // namespace theseus
