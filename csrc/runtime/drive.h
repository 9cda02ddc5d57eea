// Waiting, in one place: advance until done; spin, then yield, then sleep; look for failure meanwhile.
#pragma once

#include <sched.h>

#include <algorithm>

#include "base/clock.h"
#include "runtime/impl.h"

namespace theseus {

inline void relax() {
#if defined(__x86_64__) || defined(__i386__)
  __builtin_ia32_pause();
#elif defined(__aarch64__)
  asm volatile("yield");
#endif
}

// Longest time that a waiter yields the core again and again before it sleeps. With more ranks than cores it is short:
// where ranks are in sessions of their own (torchrun), Linux's autogroups keep a yield from reaching the others at all.
inline constexpr uint64_t kYieldNs = 200'000;
inline constexpr uint64_t kCrowdedYieldNs = 50'000;
// A look in vain over TCP is a system call for every connection; after these many the kernel does the waiting.
inline constexpr int kNetworkLooks = 40;
// Who waits longer says so to the others.
inline constexpr uint64_t kLongWaitNs = 1'000'000'000;
inline constexpr int kEagerLooks = 64;  // looks without a pause between them

// The slow half of waiting. `idle` counts looks in vain.
class Backoff {
 public:
  explicit Backoff(Communicator::Impl& impl) : impl_(impl) {}
  ~Backoff() {
    if (reported_) impl_.report_waiting(nullptr);
  }
  Backoff(const Backoff&) = delete;
  Backoff& operator=(const Backoff&) = delete;

  void progressed() {
    idle_ = 0;
    yielding_since_ = 0;
  }

  // Called after each look in vain; not ok ends the wait. `check_peers` gets the time waited so far.
  template <class Ready, class CheckPeers>
  Status pause(Ready&& ready, CheckPeers&& check_peers) {
    ++idle_;
    if (idle_ < (network() ? std::min(impl_.spins, kNetworkLooks) : impl_.spins)) {
      if (idle_ > kEagerLooks) relax();
      return {};
    }
    THESEUS_TRY(impl_.check_alive());
    const uint64_t now = now_ns();
    if (yielding_since_ == 0) {
      yielding_since_ = now;
      if (waiting_since_ == 0) waiting_since_ = now;
    }
    if (!reported_ && now - waiting_since_ > kLongWaitNs) {
      reported_ = true;
      impl_.report_waiting(impl_.running_tag);
    }
    THESEUS_TRY(check_peers(now - waiting_since_));
    THESEUS_TRY(impl_.check_timeout(now - waiting_since_));
    if (now - yielding_since_ < (impl_.crowded ? kCrowdedYieldNs : kYieldNs) && !network()) {
      sched_yield();
    } else if (impl_.links != nullptr) {
      impl_.links->sleep(ready, now - yielding_since_);
    } else {
      nap(now - yielding_since_);
    }
    return {};
  }

 private:
  bool network() const { return impl_.links != nullptr && impl_.links->uses_network(); }

  Communicator::Impl& impl_;
  int idle_ = 0;
  uint64_t yielding_since_ = 0;
  uint64_t waiting_since_ = 0;
  bool reported_ = false;
};

// Whether the ranks that `waiter` waits for can still do their part.
template <class Waiter>
Status check_peers_of(Communicator::Impl& impl, Waiter& waiter, uint64_t waited_ns) {
  if (!impl.someone_left.load(std::memory_order_acquire)) return {};
  return impl.check_awaited([&waiter](Awaited& awaited) { waiter.list_awaited(awaited); }, waited_ns);
}

// Until the kernel has all that a request sent: from then on it arrives, whatever becomes of this process.
inline Status hand_over(Communicator::Impl& impl, Backoff& backoff) {
  Links& links = *impl.links;
  while (links.pending()) {
    THESEUS_TRY(links.progress());
    if (!links.pending()) break;
    THESEUS_TRY(
        backoff.pause([] { return false; }, [&](uint64_t waited) { return check_peers_of(impl, links, waited); }));
  }
  return links.flush(Deadline::never());
}

// Advances `run` until Done. It has advance(), status() for after Failed, and list_awaited() for after Blocked.
template <class Run>
Status drive(Communicator::Impl& impl, Run& run) {
  Backoff backoff(impl);
  const bool network = impl.links != nullptr && impl.links->uses_network();
  for (Advance state = run.advance();;) {
    if (state == Advance::Done) return network ? hand_over(impl, backoff) : Status();
    if (state == Advance::Failed) return run.status();
    if (network) THESEUS_TRY(impl.links->progress());
    if (state == Advance::Progressed) {
      backoff.progressed();
    } else {
      THESEUS_TRY(backoff.pause([&] { return (state = run.advance()) != Advance::Blocked; },
                                [&](uint64_t waited) { return check_peers_of(impl, run, waited); }));
      if (state != Advance::Blocked) continue;
    }
    state = run.advance();
  }
}

}  // namespace theseus
