#include "ranks/priority/queue_slack.h"

#include "base/clock.h"
#include "base/env.h"
#include "ranks/priority/coflow.h"

namespace theseus {
namespace {

constinit thread_local const std::atomic<uint64_t>* thread_yield_until = nullptr;

}  // namespace

Slack::Call QueueSlack::made(uint64_t kind) {
  static const bool enabled = settings::leveller_slack();
  if (!enabled || !job_has_level()) return {};
  const std::lock_guard lock(mutex_);
  const Slack::Call call = slack_.made(kind, now_ns());
  yield_until_.store(slack_.yield_until(), std::memory_order_relaxed);
  return call;
}

void QueueSlack::needed() {
  if (!priorities_in_use()) return;
  const std::lock_guard lock(mutex_);
  slack_.needed(now_ns());
  yield_until_.store(0, std::memory_order_relaxed);
}

void QueueSlack::collected(const Slack::Call& call) {
  if (call.number == 0) return;
  const std::lock_guard lock(mutex_);
  slack_.collected(call, now_ns());
}

void QueueSlack::ended(const Slack::Call& call) {
  if (call.number == 0) return;
  const std::lock_guard lock(mutex_);
  slack_.ended(call, now_ns());
  yield_until_.store(slack_.yield_until(), std::memory_order_relaxed);
}

void QueueSlack::adopt_thread() const { thread_yield_until = &yield_until_; }

bool thread_yields() {
  const uint64_t until = thread_yield_until == nullptr ? 0 : thread_yield_until->load(std::memory_order_relaxed);
  return until != 0 && now_ns() < until;
}

}  // namespace theseus
