#include "base/os/exit.h"

#include <sys/syscall.h>
#include <unistd.h>

#include <atomic>
#include <cstdlib>

#include "base/clock.h"
#include "base/os/fork.h"
#include "base/os/futex.h"

namespace theseus {
namespace {

// The number of live delays, and kEnding. They share one word, so that a delay is either refused or waited for.
constexpr uint32_t kEnding = 1u << 31;
std::atomic<uint32_t> delays{0};

void wait_for_delays() {
  if (is_forked_child()) return;  // their threads are the parent's
  if ((delays.fetch_or(kEnding) & kEnding) != 0) return;
  const Deadline deadline = Deadline::after(ExitDelay::kLongestSeconds);
  for (uint32_t seen; (seen = delays.load()) != kEnding && !deadline.expired();) {
    futex_wait(delays, seen, static_cast<int64_t>(deadline.remaining() * 1e9));
  }
}

// atexit() alone comes too late: what the work itself registers, as every static object of a function does, is
// destroyed first. Before all of that exit() destroys the variables of its own thread, nearly always the main one.
struct MainThreadEnd {
  ~MainThreadEnd() { wait_for_delays(); }
};

[[gnu::constructor]] void watch_main_thread() {
  if (syscall(SYS_gettid) != getpid()) return;
  thread_local MainThreadEnd end;
}

}  // namespace

ExitDelay::ExitDelay() {
  arm_fork_guard();
  // The next best, where another thread loaded the library or ends the process.
  [[maybe_unused]] static const int registered = std::atexit(wait_for_delays);
  granted_ = (delays.fetch_add(1) & kEnding) == 0;
}

ExitDelay::~ExitDelay() {
  if (delays.fetch_sub(1) == kEnding + 1) futex_wake(delays);
}

}  // namespace theseus
