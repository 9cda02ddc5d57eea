// The last collectives that a rank called on its GPU, by which a mismatch is named.
//
// A kernel sees no more than that a message bears another tag; by then its rank may have queued many calls more, and
// the message may be of a call that seemed to end well. So ranks compare their histories, and name the first call that
// differs.
#pragma once

#include <deque>
#include <mutex>
#include <string>

#include "transport/port.h"

namespace theseus {

// From any thread.
class CallHistory {
 public:
  static constexpr size_t kLength = 2048;  // twice the launches that CUDA lets a program be ahead of its GPU

  void add(const RequestSignature& call);
  std::string encode() const;
  // The mismatch of the oldest request that both have, and differently; else ok. `others`: what another rank's encode()
  // gave, or any bytes.
  Status compare(const std::string& others) const;

 private:
  mutable std::mutex mutex_;
  std::deque<RequestSignature> calls_;  // oldest first
};

}  // namespace theseus
