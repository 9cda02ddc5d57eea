// A barrier that names the ranks that do not arrive. It runs over sends and receives, so a timeout leaves the group
// usable.
#pragma once

#include "process_group/messenger.h"

namespace theseus::pg {

class MonitoredBarriers {
 public:
  // Every rank reports to rank 0, which waits `seconds` for them (negative: no limit) and sends its verdict to all. The
  // errors have gloo's wording, which programs and torch's own tests match.
  Status pass(Messenger& messenger, const std::shared_ptr<Callbacks>& callbacks, double seconds, bool wait_all_ranks);

 private:
  std::atomic<int> passed_{0};
};

}  // namespace theseus::pg
