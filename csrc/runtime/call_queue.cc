#include "runtime/call_queue.h"

namespace theseus {

void CallQueue::submit_detached(std::function<Status()> run) {
  state_.expect_poll();
  submit([this, run = std::move(run)] {
    Status status = run();
    if (!status.ok()) state_.set_failure(status);
    return status;
  });
}

Status CallQueue::await(Work& work) {
  (void)work.wait(-1);
  if (work.done()) return work.status();
  Status status = control_.interrupt();
  (void)work.wait(-1);  // the call uses the caller's buffers until it has failed
  close_links();
  return status;
}

Status CallQueue::drain() {
  if (thread_.drain()) return {};
  Status status = control_.interrupt();
  thread_.drain();
  close_links();
  return status;
}

void CallQueue::close_links() {
  const std::lock_guard lock(running_);
  if (state_.phase() != Phase::Joining && team_.links != nullptr) team_.links->close();
}

}  // namespace theseus
