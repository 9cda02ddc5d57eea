// The one loop in which a call waits: it polls until done, and backs off from spinning to yielding to sleeping. Once it
// has stopped spinning it also checks for failures, interrupts, departed ranks and the timeout.
#pragma once

#include <sched.h>

#include <algorithm>
#include <vector>

#include "base/clock.h"
#include "ranks/calls/binding.h"
#include "ranks/departed_ranks.h"
#include "ranks/spin_limit.h"

namespace theseus {

// A rank that waits longer than this tells the hub (RankControl::report_waiting).
inline constexpr uint64_t kLongWaitNs = 1'000'000'000;
// A longer wait is shown in the call page, and shown anew after the same time.
inline constexpr uint64_t kShownWaitNs = 100'000'000;
inline constexpr uint64_t kCrowdedPollNs = 5'000;

// How the calls of one communicator wait. Used under the communicator's lock, except for the timeout.
//
// A `Run` below has advance(), status() for after Failed, and list_awaited() for after Blocked.
class Waiter {
 public:
  Waiter(const Team& team, RankControl& control, DepartedRanks& departed, CommState& state)
      : team_(team), control_(control), departed_(departed), state_(state), calls_(state.calls()) {}

  // Reads the settings, once the links exist.
  void configure();
  Status check_timeout(uint64_t waited_ns, const char* awaited = "end") const;

  // Names the collective that waits from now on; null: none does.
  void set_collective(const SignatureTag* tag) { collective_ = tag; }

  // Advances `run` and the network until `run` is done and its sends are flushed.
  template <class Run>
  Status complete(Run& run);

  // Whether the ranks that `run` waits for can still do their part. In a long wait, also shows them to the agent.
  template <class Run>
  Status check_peers(Run& run, uint64_t waited_ns) {
    if (waited_ns > kShownWaitNs && is_due_to_show()) {
      Awaited awaited;
      run.list_awaited(awaited);
      show(awaited);
    }
    if (!departed_.any()) return {};
    const auto list_awaited = [&run](Awaited& awaited) { run.list_awaited(awaited); };
    THESEUS_TRY(departed_.check_awaited(*team_.links, list_awaited, waited_ns));
    return collective_ == nullptr ? Status() : departed_.check_collective(collective_->signature);
  }

 private:
  friend class WaitLoop;

  // These concern the calling thread's WaitLoop, which in a group belongs to another communicator.
  static bool is_due_to_show();
  void show(const Awaited& awaited);
  template <class Run>
  Advance poll_unless_core_is_needed(Run& run);

  const Team& team_;
  RankControl& control_;
  DepartedRanks& departed_;
  const CommState& state_;
  CallRecorder& calls_;
  int spins_ = 0;          // empty polls before the first yield
  uint64_t yield_ns_ = 0;  // time of yielding before the first sleep
  bool crowded_ = false;   // this communicator is inside one host that has fewer cores than ranks
  Awaited awaited_;        // kept for its memory
  const SignatureTag* collective_ = nullptr;
};

// One wait. The timeout runs from the first time that it stops spinning, over all calls of run() and flush_sends().
class WaitLoop {
 public:
  explicit WaitLoop(Waiter& waiter) : waiter_(waiter) {}
  ~WaitLoop() {
    if (waiting_since_ != 0) end_waiting();
  }
  WaitLoop(const WaitLoop&) = delete;
  WaitLoop& operator=(const WaitLoop&) = delete;

  // Calls `Advance poll(Status& error)` until it returns Done, or Failed with `error` set.
  // `Status check_peers(uint64_t waited_ns)` ends the wait by failing.
  template <class Poll, class CheckPeers>
  Status run(Poll&& poll, CheckPeers&& check_peers) {
    Status error;
    for (Advance state = poll(error);;) {
      if (state == Advance::Done || state == Advance::Failed) return error;
      if (state == Advance::Progressed) {
        empty_polls_ = 0;
        yielding_since_ = 0;
      } else if (!spin()) {
        THESEUS_TRY(back_off([&] { return (state = poll(error)) != Advance::Blocked; }, check_peers));
        if (state != Advance::Blocked) continue;
      }
      state = poll(error);
    }
  }

  // Waits until the kernel has everything that was sent to other hosts, which then arrives even if this process ends.
  Status flush_sends();

 private:
  friend class Waiter;

  static constexpr int kSpinsWithoutPause = 64;

  // Counts an empty poll. False: the time for spinning is over.
  bool spin() {
    const Team& team = waiter_.team_;
    ++empty_polls_;
    const int limit = team.uses_network() ? std::min(waiter_.spins_, team.links->network_spins()) : waiter_.spins_;
    const bool polls_sockets = team.uses_network() && team.links->polls_sockets();
    if (polls_sockets ? !socket_limit_.allows(empty_polls_, limit) : empty_polls_ >= limit) return false;
    if (empty_polls_ <= kSpinsWithoutPause) return true;
#if defined(__x86_64__) || defined(__i386__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    asm volatile("yield");
#endif
    return true;
  }

  // `ready` polls once more after this rank has announced its sleep, so that no wake-up is lost.
  template <class Ready, class CheckPeers>
  Status back_off(Ready&& ready, CheckPeers&& check_peers) {
    THESEUS_TRY(waiter_.control_.check_alive());
    const uint64_t now = now_ns();
    const uint64_t waited = note_waiting(now);
    THESEUS_TRY(check_peers(waited));
    THESEUS_TRY(waiter_.check_timeout(waited));
    const Team& team = waiter_.team_;
    if (now - yielding_since_ < waiter_.yield_ns_ && !team.uses_network()) {
      sched_yield();
    } else if (team.links != nullptr) {
      team.links->sleep(ready, now - yielding_since_);
    } else {
      nap(now - yielding_since_);
    }
    return {};
  }

  // Returns the time waited so far.
  uint64_t note_waiting(uint64_t now);
  void end_waiting();

  Waiter& waiter_;
  SpinLimit socket_limit_;
  int empty_polls_ = 0;  // since the last progress, as is the next
  uint64_t yielding_since_ = 0;
  uint64_t waiting_since_ = 0;
  bool reported_ = false;
  uint64_t shown_at_ = 0;
  bool shows_ = false;  // at this back-off
};

// After Blocked. Polls for about as long as a switch to another rank and back would take.
template <class Run>
Advance Waiter::poll_unless_core_is_needed(Run& run) {
  awaited_.messages.clear();
  awaited_.ranks.clear();
  run.list_awaited(awaited_);
  Advance state = Advance::Blocked;
  if (team_.links->is_core_needed(collective_->signature.request, awaited_)) return state;
  for (const uint64_t end = now_ns() + kCrowdedPollNs; state == Advance::Blocked && now_ns() < end;)
    state = run.advance();
  return state;
}

template <class Run>
Status Waiter::complete(Run& run) {
  WaitLoop loop(*this);
  const bool network = team_.uses_network();
  const auto poll = [&](Status& error) {
    Advance state = run.advance();
    if (crowded_ && state == Advance::Blocked && collective_ != nullptr) state = poll_unless_core_is_needed(run);
    if (state == Advance::Failed) {
      error = run.status();
    } else if (network && state != Advance::Done) {
      error = team_.links->progress();
      if (!error.ok()) return Advance::Failed;
    }
    return state;
  };
  THESEUS_TRY(loop.run(poll, [&](uint64_t waited_ns) { return check_peers(run, waited_ns); }));
  return network ? loop.flush_sends() : Status();
}

}  // namespace theseus
