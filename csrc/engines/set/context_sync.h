// Takes a communicator through the agreements on the job's context (hot_swap/adaptation.h), and ends the wait for one
// when the communicator fails, a rank has left, or the timeout passes. Used under the communicator's lock.
#pragma once

#include <memory>

#include "engines/comm_parts.h"
#include "hot_swap/adaptation.h"
#include "hot_swap/connected_hosts.h"

namespace theseus {

class ContextSync {
 public:
  explicit ContextSync(const CommParts& parts) : parts_(parts) {}

  // Starts the adaptation if there are several ranks of one job, and all of them adapt (THESEUS_ADAPT).
  Status start(PlanCheck fits);
  // Null where schedules do not change.
  const std::shared_ptr<Adaptation>& adaptation() const { return adaptation_; }

  // The first position that needs arrive().
  uint64_t next_event() const { return adaptation_ == nullptr ? UINT64_MAX : adaptation_->next_event(); }
  // Does what is due before request `id`, which has `position` among those that follow this context. Returns whether
  // the context has changed.
  Result<bool> arrive(uint64_t position, uint64_t id);
  // Before this rank leaves: waits until no peer needs it for an agreement that has started.
  void finish();
  // Before the links are destroyed. The watch thread may hold the adaptation a moment longer.
  void close();

 private:
  const CommParts parts_;
  std::shared_ptr<Adaptation> adaptation_;
  std::shared_ptr<ConnectedHosts> hosts_;
};

}  // namespace theseus
