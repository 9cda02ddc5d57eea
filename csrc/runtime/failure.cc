// How a communicator learns of failure, and passes it on.
#include "base/os/fork.h"
#include "base/os/interrupt.h"
#include "runtime/impl.h"

namespace theseus {

void Communicator::Impl::set_failure(const Status& status) {
  {
    const std::lock_guard lock(failure_mutex);
    if (failure.ok()) failure = status;
  }
  failed.store(true, std::memory_order_release);
  if (DeviceRank* const gpu = abortable.load(std::memory_order_acquire); gpu != nullptr) gpu->abort();
}

Status Communicator::Impl::fail(const Status& status) {
  set_failure(status);
  if (control_plane != nullptr && !aborted.load(std::memory_order_acquire)) control_plane->fail(failure_status());
  return failure_status();
}

Status Communicator::Impl::failure_status() const {
  const std::lock_guard lock(failure_mutex);
  return failure;
}

Status Communicator::Impl::usable() const {
  if (failed.load(std::memory_order_acquire)) return failure_status();
  const Phase now = phase.load(std::memory_order_acquire);
  if (now == Phase::Ready) [[likely]]
    return check_not_forked();
  if (now == Phase::Joining) return Status::usage("this communicator is still joining: wait until it is ready");
  return Status::usage("this communicator was finalized");
}

bool Communicator::Impl::is_revoked() const {
  if (phase.load(std::memory_order_acquire) != Phase::Ready) return false;
  return revoked.load() || (control_plane != nullptr && control_plane->revoked());
}

Status Communicator::Impl::derivable() const { return is_revoked() ? check_not_forked() : usable(); }

void Communicator::Impl::report_waiting(const SignatureTag* tag) {
  if (control_plane == nullptr) return;
  if (tag == nullptr) return control_plane->set_progress(0, 0);
  control_plane->set_progress(tag->signature.request, tag->hash, describe(tag->signature));
}

Status Communicator::Impl::check_timeout(uint64_t waited_ns, const char* awaited) const {
  const double limit = timeout.load(std::memory_order_relaxed);
  if (limit <= 0 || static_cast<double>(waited_ns) <= limit * 1e9) return {};
  return Status::timeout(std::string("no ") + awaited + " after " + std::to_string(limit) + " s (THESEUS_TIMEOUT)");
}

Status Communicator::Impl::check_device() {
  if (device == nullptr) return {};
  const DeviceRank::Fault fault = device->fault();
  if (fault.status.ok()) return {};
  const std::shared_lock alive(naming);
  if (const auto gone = departures == nullptr ? std::nullopt : departures->find(fault.missed_rank); gone.has_value()) {
    return stop_for(*gone);
  }
  if (fault.unnamed && control_plane != nullptr) {
    constexpr double kAnswerSeconds = 2;
    if (const Status named = control_plane->show_calls(history.encode(), kAnswerSeconds); !named.ok()) {
      set_failure(named);
      return failure_status();
    }
  }
  return fail(fault.status);
}

// Called between looks while a request waits: the watch thread sets `failed` for all that the control plane knows.
Status Communicator::Impl::check_alive() {
  if (failed.load(std::memory_order_acquire)) return failure_status();
  return poll_interrupt() ? interrupt() : Status();
}

}  // namespace theseus
