#include "runtime/ranks/wait_loop.h"

#include "base/env.h"

namespace theseus {

// With more ranks than cores, a spinning rank keeps the rank that it waits for from running. Yielding is short as well:
// where ranks are in sessions of their own (torchrun), Linux's autogroups keep a yield from reaching the others at all.
void Waiter::configure() {
  const bool crowded = team_.links != nullptr && team_.links->crowded();
  spins_ = static_cast<int>(crowded ? std::min<int64_t>(settings::spin(), 20) : settings::spin());
  yield_ns_ = crowded ? 50'000 : 200'000;
  set_timeout(settings::timeout());
}

Status Waiter::check_timeout(uint64_t waited_ns, const char* awaited) const {
  const double limit = timeout_.load(std::memory_order_relaxed);
  if (limit <= 0 || static_cast<double>(waited_ns) <= limit * 1e9) return {};
  return Status::timeout(std::string("no ") + awaited + " after " + std::to_string(limit) + " s (THESEUS_TIMEOUT)");
}

uint64_t WaitLoop::note_waiting(uint64_t now) {
  if (yielding_since_ == 0) yielding_since_ = now;
  if (waiting_since_ == 0) waiting_since_ = now;
  if (!reported_ && now - waiting_since_ > kLongWaitNs) {
    reported_ = true;
    waiter_.control_.report_waiting(waiter_.collective_);
  }
  return now - waiting_since_;
}

Status WaitLoop::flush_sends() {
  if (!waiter_.team_.uses_network()) return {};
  Links& links = *waiter_.team_.links;
  const auto poll = [&links](Status& error) {
    if (!links.pending()) return Advance::Done;
    error = links.progress();
    if (!error.ok()) return Advance::Failed;
    return links.pending() ? Advance::Blocked : Advance::Done;
  };
  THESEUS_TRY(run(poll, [&](uint64_t waited_ns) { return waiter_.check_peers(links, waited_ns); }));
  return links.flush(Deadline::never());
}

}  // namespace theseus
