#include "process_group/messenger.h"

#include <sched.h>

#include <algorithm>

#include "base/env.h"
#include "base/log.h"
#include "base/os/interrupt.h"
#include "base/os/thread.h"
#include "bootstrap/agent/agent_client.h"
#include "ranks/priority/coflow.h"

namespace theseus::pg {
namespace {

// An answer often comes within this time, and sleeping would cost more than yielding.
constexpr uint64_t kMessageYieldNs = 50'000;
// The period of the checks for timeouts and departed peers.
constexpr uint64_t kMessageCheckNs = 50'000'000;

std::string describe(const Posted& posted) {
  const std::string peer = posted.peer == kAnySource ? "any rank" : "rank " + std::to_string(posted.peer);
  return (posted.sends ? "the send to " : "the receive from ") + peer + " with tag " + std::to_string(posted.tag);
}

}  // namespace

Messenger::Messenger(Communicator& communicator, const std::atomic<double>& timeout)
    : communicator_(communicator),
      timeout_(timeout),
      rank_(communicator.rank()),
      size_(communicator.ranks()),
      side_(side_links_of(communicator)),
      mailbox_(rank_, size_, *this) {}

void Messenger::post(Posted posted) {
  const CoflowTag coflow = priorities_in_use() ? merged({.type = coflow_type_.load()}, current_coflow()) : CoflowTag{};
  std::unique_lock lock(mutex_);
  if (!closed_.ok()) return posted.request->end(closed_);
  queued_.push_back({std::move(posted), coflow});
  lock.unlock();
  if (const std::unique_lock driving(driving_, std::try_to_lock); driving.owns_lock()) {
    step();
    if (!mailbox_.busy()) return;
  }
  lock.lock();
  if (!closed_.ok()) return;
  wanted_ = true;
  if (!thread_.joinable()) thread_ = std::thread([this] { serve(); });
  changed_.notify_all();
}

// An unmatched receive keeps the thread running, so it will see this.
void Messenger::cancel_receives(std::optional<int> tag) {
  std::unique_lock lock(mutex_);
  if (!thread_.joinable()) return;
  cancelled_.push_back(tag);
  wanted_ = true;
  changed_.notify_all();
  changed_.wait(lock, [this] { return cancelled_.empty() || !closed_.ok(); });
}

bool Messenger::finish_sends() {
  const uint64_t begun = now_ns();
  const auto limit_ns = static_cast<uint64_t>(settings::heartbeat_timeout() * 1e9);
  std::unique_lock lock(mutex_);
  while (closed_.ok() && (sending_ || !queued_.empty())) {
    if (std::max(begun, moved_at_ns_.load()) + limit_ns < now_ns()) return false;
    changed_.wait_for(lock, std::chrono::milliseconds(1));
    lock.unlock();
    if (poll_interrupt()) return false;
    lock.lock();
  }
  return true;
}

void Messenger::close(const Status& why, bool delivers) {
  std::unique_lock lock(mutex_);
  if (closed_.ok()) closed_ = why;
  std::thread thread = std::move(thread_);
  changed_.notify_all();
  lock.unlock();
  if (thread.joinable()) thread.join();
  const std::lock_guard driving(driving_);
  if (delivers && failure_.ok() && side_.links != nullptr) {
    side_.links->lend();
    if (const Status delivered = deliver_last_messages(communicator_); !delivered.ok())
      THESEUS_WARN(delivered.message());
  }
  fail(why);
  take_queued();
}

void Messenger::serve() {
  become_library_thread("theseus-p2p");
  std::unique_lock lock(mutex_);
  for (;;) {
    changed_.wait(lock, [this] { return wanted_ || !closed_.ok(); });
    if (!closed_.ok()) return;
    wanted_ = false;
    lock.unlock();
    std::unique_lock driving(driving_);
    const uint64_t woken = now_ns();
    for (bool open = true; open;) {
      const bool moved = step();
      if (!mailbox_.busy()) break;
      if (!moved) pause(now_ns() - std::max(woken, moved_at_ns_.load()));
      const std::lock_guard state(mutex_);
      open = closed_.ok();
    }
    driving.unlock();
    lock.lock();
  }
}

// A post does not end the sleep, which the links bound to a millisecond.
void Messenger::pause(uint64_t idle_ns) {
  if (side_.links == nullptr) return nap(idle_ns);
  if (idle_ns < kMessageYieldNs) {
    sched_yield();
  } else {
    side_.links->sleep([this] { return move(); }, idle_ns);
  }
}

// Returns whether anything moved.
bool Messenger::step() {
  bool moved = false;
  if (failure_.ok()) {
    if (const Status failure = communicator_.failure(); !failure.ok()) fail(failure);
  }
  if (failure_.ok() && side_.departures != nullptr) {
    // Counted first: a rank that leaves after the move may have done its part in between.
    if (const size_t known = side_.departures->count(); known > 0) {
      moved = move();
      follow_departures(known);
    }
  }
  moved |= take_queued();
  moved |= move();
  sending_ = mailbox_.sending();
  const uint64_t now = now_ns();
  if (moved) moved_at_ns_ = now;
  record_wait(now);
  if (failure_.ok() && now >= next_check_ns_) check_timeout(now);
  return moved;
}

bool Messenger::take_queued() {
  std::unique_lock lock(mutex_);
  if (queued_.empty() && cancelled_.empty()) return false;
  // Before the queue is empty, so that finish_sends() does not miss a send that is in neither place.
  sending_ = true;
  std::vector<Queued> queued = std::exchange(queued_, {});
  const std::vector<std::optional<int>> cancelled = cancelled_;
  lock.unlock();
  for (Queued& each : queued) {
    if (!failure_.ok()) {
      each.posted.request->end(failure_);
      continue;
    }
    // The links have one urgency at a time: that of the newest send.
    if (each.posted.sends && side_.links != nullptr && priorities_in_use()) {
      side_.links->set_urgency(urgency_of(each.coflow));
    }
    side_.calls->enter_transfer(each.posted.sends, each.posted.peer, each.posted.bytes);
    mailbox_.post(std::move(each.posted));
  }
  if (cancelled.empty()) return true;
  for (const std::optional<int> tag : cancelled) mailbox_.cancel_receives(tag, Status::usage("it was cancelled"));
  lock.lock();
  cancelled_.erase(cancelled_.begin(), cancelled_.begin() + static_cast<ptrdiff_t>(cancelled.size()));
  changed_.notify_all();
  return true;
}

bool Messenger::move() {
  if (!failure_.ok() || side_.links == nullptr) return false;
  Links& links = *side_.links;
  const bool moved = mailbox_.advance();
  Status status = links.progress();
  Awaited unsent;
  if (status.ok() && links.holds_up_call()) {
    links.list_awaited(unsent);
  } else if (status.ok()) {
    status = links.end_call();  // leaves failover to the watch thread
  }
  if (!status.ok()) {
    communicator_.stop(status, "lost a connection: " + status.message());
    fail(status);
    return true;
  }
  const bool confirmed = mailbox_.confirm_written(unsent.ranks);
  // What is pending then belongs to sends that have ended.
  if (!mailbox_.busy() && !unsent.ranks.empty()) links.lend();
  return confirmed || moved;
}

void Messenger::follow_departures(size_t known) {
  for (; departures_seen_ < known; ++departures_seen_) {
    const Departures::Entry gone = side_.departures->at(departures_seen_);
    mailbox_.depart(gone.rank, Status::remote(gone.message));
  }
  if (failure_.ok()) mailbox_.drain_departed([this](RecvPort& port) { return side_.links->exhausted(port); });
}

// A send or receive that is merely posted holds no rank up.
void Messenger::record_wait(uint64_t now) {
  const Posted* longest = mailbox_.busy() ? mailbox_.longest_awaited() : nullptr;
  if (longest != nullptr) {
    const uint64_t since = longest->request->awaited_since_ns();
    side_.calls->begin_wait(since);
    side_.calls->show_wait({WaitKind::Call, 0, since, std::max(since, moved_at_ns_.load())}, {&longest->peer, 1});
  } else if (waits_) {
    side_.calls->end_wait(now);
  }
  waits_ = longest != nullptr;
}

// After a timeout this rank no longer knows what its peers have received, so its group fails, as with gloo.
void Messenger::check_timeout(uint64_t now) {
  next_check_ns_ = now + kMessageCheckNs;
  if (side_.departures != nullptr && now - moved_at_ns_ > kMessageCheckNs) {
    for (const int peer : mailbox_.awaited_peers()) side_.departures->probe(peer);
  }
  const double limit = timeout_;
  const Posted* longest = mailbox_.longest_awaited();
  if (limit <= 0 || longest == nullptr) return;
  const uint64_t since = longest->request->awaited_since_ns();
  if (now < since || static_cast<double>(now - since) <= limit * 1e9) return;
  const Status why =
      AgentClient::instance().timeout(describe(*longest) + " has not ended after " + std::to_string(limit) + " s");
  communicator_.stop(why, "ran into its timeout: " + why.message());
  fail(why);
}

// The links first: peers must stop reading a tensor before its call ends.
void Messenger::fail(const Status& why) {
  if (!failure_.ok()) return;
  failure_ = why;
  if (side_.links != nullptr) side_.links->close();
  mailbox_.fail(why);
}

}  // namespace theseus::pg
