// The last collectives that a rank called on its GPU, kept to name a mismatch.
//
// A kernel sees only that a message has a different tag. By then its rank may have queued many more calls, and the
// message may belong to a call that seemed to succeed. So ranks compare their histories, and name the first call that
// differs.
#pragma once

#include <deque>
#include <mutex>
#include <string>

#include "transport/port.h"

namespace theseus {

// Thread-safe.
class CallHistory {
 public:
  static constexpr size_t kLength = 2048;  // twice the launches that CUDA lets a program be ahead of its GPU

  void add(const RequestSignature& call);
  std::string encode() const;
  // The mismatch of the oldest request that differs between the two histories; else ok. `others`: another rank's
  // encode(), or arbitrary bytes.
  Status compare(const std::string& others) const;

 private:
  mutable std::mutex mutex_;
  std::deque<RequestSignature> calls_;  // oldest first
};

}  // namespace theseus
