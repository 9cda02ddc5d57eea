#include "transport/multirail/background.h"

#include <sched.h>

#include <algorithm>
#include <chrono>
#include <mutex>
#include <set>
#include <thread>
#include <utility>

#include "base/os/interrupt.h"
#include "base/os/per_process.h"

namespace theseus {
namespace {

constexpr double kPeriodSeconds = 0.02;
constexpr double kWatchSeconds = 1;
constexpr auto kDeliveryPoll = std::chrono::microseconds(200);
constexpr int kIdleTicks = 50;  // before the timer stops

struct BackgroundRegistry {
  std::mutex mutex;  // guards `all`, and is held while a thread makes progress for others
  std::set<BackgroundProgress*> all;
  std::atomic<bool> running{false};
  // Only the watch thread touches what follows.
  EventLoop::TimerId timer = 0;
  int idle = 0;
  EventLoop::TimerId watch_timer = 0;  // 0: none
};

BackgroundRegistry& background_registry() {
  return per_process([] { return new BackgroundRegistry; });
}

}  // namespace

BackgroundProgress::BackgroundProgress(std::function<Work()> progress, std::function<void()> watch,
                                       const void* communicator)
    : progress_(std::move(progress)), watch_(std::move(watch)), communicator_(communicator) {
  const std::lock_guard lock(background_registry().mutex);
  background_registry().all.insert(this);
}

BackgroundProgress::~BackgroundProgress() {
  const std::lock_guard lock(background_registry().mutex);
  background_registry().all.erase(this);
}

void BackgroundProgress::lend(EventLoop& loop) {
  lent_ = true;
  state_.store(kLent);
  start_timer(loop);
}

void BackgroundProgress::take_back() {
  for (;;) {
    int expected = state_.load(std::memory_order_relaxed);
    if (expected != kBorrowed && state_.compare_exchange_weak(expected, kOwned, std::memory_order_acquire)) break;
    sched_yield();
  }
  lent_ = false;
}

// Sequentially consistent on both sides: either the stopping timer sees what was just lent, or the lender sees that the
// timer has stopped.
void BackgroundProgress::start_timer(EventLoop& loop) {
  BackgroundRegistry& registry = background_registry();
  if (registry.running.load() || registry.running.exchange(true)) return;
  loop.post([&registry, &loop] {
    if (registry.watch_timer == 0) start_watching(loop);
    registry.idle = 0;
    registry.timer = loop.add_timer(kPeriodSeconds, [&registry, &loop] {
      registry.idle = progress_all() != Work::None ? 0 : registry.idle + 1;
      if (registry.idle < kIdleTicks) return;
      registry.running.store(false);
      loop.remove_timer(registry.timer);
      if (progress_all() != Work::None) start_timer(loop);
    });
  });
}

// While the other timer runs, a lender does not come here to start this one.
void BackgroundProgress::start_watching(EventLoop& loop) {
  BackgroundRegistry& registry = background_registry();
  registry.watch_timer = loop.add_timer(kWatchSeconds, [&registry, &loop] {
    const std::optional<Work> left = watch_all();
    if (left.value_or(Work::None) != Work::None) start_timer(loop);
    if (!left.has_value() && !registry.running.load()) loop.remove_timer(std::exchange(registry.watch_timer, 0));
  });
}

std::optional<BackgroundProgress::Work> BackgroundProgress::watch_all() {
  const std::lock_guard lock(background_registry().mutex);
  bool any = false;
  for (BackgroundProgress* each : background_registry().all) {
    int state = each->state_.load();
    if (state == kOwned || !each->state_.compare_exchange_strong(state, kBorrowed)) continue;
    any = true;
    each->watch_();
    each->state_.store(kLent, std::memory_order_release);
  }
  return any ? std::optional(progress_lent(nullptr)) : std::nullopt;
}

// A signal handler that calls exit() may have interrupted the lock's holder.
Status BackgroundProgress::deliver(const void* communicator, const Deadline& deadline) {
  for (bool delivering = false;; std::this_thread::sleep_for(kDeliveryPoll)) {
    if (const std::unique_lock lock(background_registry().mutex, std::try_to_lock); lock.owns_lock()) {
      delivering = progress_lent(communicator) == Work::Delivering;
      if (!delivering) return {};
    }
    if (poll_interrupt()) return interrupted_status();
    if (deadline.expired())
      return delivering ? deadline.status("delivering the last messages to other hosts") : Status();
  }
}

BackgroundProgress::Work BackgroundProgress::progress_all() {
  const std::lock_guard lock(background_registry().mutex);
  return progress_lent(nullptr);
}

BackgroundProgress::Work BackgroundProgress::progress_lent(const void* communicator) {
  Work most = Work::None;
  for (BackgroundProgress* each : background_registry().all) {
    if (communicator != nullptr && each->communicator_ != communicator) continue;
    int expected = kLent;
    if (!each->state_.compare_exchange_strong(expected, kBorrowed)) continue;
    const Work left = each->progress_();
    each->state_.store(left != Work::None ? kLent : kSettled, std::memory_order_release);
    most = std::max(most, left);
  }
  return most;
}

}  // namespace theseus
