// A handle of an asynchronous operation.
#pragma once

#include "base/result.h"

namespace theseus {

// Thread-safe.
class Work {
 public:
  virtual ~Work() = default;
  virtual bool done() const = 0;
  // Waits at most `seconds` (negative: no limit). A timeout or an interrupt leaves the operation running.
  virtual Status wait(double seconds) = 0;
  // InProgress until done, then the outcome.
  virtual Status status() const = 0;
};

inline Status in_progress_status() { return {Code::InProgress, "operation in progress"}; }

}  // namespace theseus
