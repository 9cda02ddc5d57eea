// Small messages among all ranks over the control plane, whatever the device.
#include "base/env.h"
#include "base/os/interrupt.h"
#include "runtime/impl.h"

namespace theseus {

// A rank that does not answer leaves the control plane out of step, so that the communicator is done for.
Result<std::vector<std::string>> Communicator::Impl::exchange(const std::string& blob, const Deadline& deadline) {
  if (control_plane == nullptr) return std::vector<std::string>{blob};
  Result<std::vector<std::string>> all = control_plane->all_gather(blob, deadline.with_cancel(&failed));
  if (all.ok()) return all;
  if (was_interrupted()) return abandon(interrupt());
  const bool departed = all.status().code() == Code::RemoteError && departures->count() > 0;
  return abandon(departed ? stop(all.status().message(), all.status()) : all.status());
}

Result<std::vector<std::string>> Communicator::exchange(const std::string& blob) {
  if (group_depth() > 0) return Status::usage("an exchange cannot be part of a group");
  THESEUS_TRY(impl_->drain());
  const std::lock_guard lock(impl_->running);
  THESEUS_TRY(impl_->usable());
  return impl_->exchange(blob, Deadline::after(settings::init_timeout()));
}

}  // namespace theseus
