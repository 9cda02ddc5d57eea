#include "process_group/request.h"

#include <algorithm>
#include <chrono>
#include <string_view>

#include "base/os/interrupt.h"
#include "bootstrap/control/departures.h"

namespace theseus::pg {

// A failure that another rank has seen arrives as text alone, so its kind is read from the text.
std::string with_gloo_phrase(const Status& status) {
  const std::string& message = status.message();
  const std::string_view own = std::string_view(message).substr(0, message.find(kEarlierFailure));
  const auto says = [&](std::initializer_list<std::string_view> phrases) {
    return status.code() == Code::RemoteError && std::ranges::any_of(phrases, [&](std::string_view each) {
             return own.find(each) != std::string_view::npos;
           });
  };
  // A monitored barrier has gloo's wording already.
  if (says({"monitoredBarrier"})) return message;
  if (status.code() == Code::Timeout ||
      says({"no sign of life", "no path", "no end after", "no agreement after", "timed out"})) {
    return message + " (in gloo's words: Timed out waiting; Operation timed out)";
  }
  // Worker loops end cleanly on this phrase, so only the ways in which a rank leaves get it.
  if (says({"destroyed its communicator", "finalized its communicator", "aborted its communicator",
            "has left the communicator", "exited with status", "ended abruptly",
            "has ended:", "was interrupted in a call", "ran into its timeout", "closed its connection"})) {
    return message + " (in gloo's words: Connection closed by peer)";
  }
  return message;
}

Error failure_of(const char* call_name, const Status& status) {
  if (status.ok()) return {};
  const char* timeout = status.code() == Code::Timeout ? "the call ran into its timeout or the group's: " : "";
  return {Error::Kind::Backend, std::string(call_name) + ": " + timeout + with_gloo_phrase(status)};
}

Request::Request(const char* name, Call& call, Job job, std::shared_ptr<Callbacks> callbacks)
    : name_(name),
      job_(std::move(job)),
      on_end_(std::move(call.on_end)),
      owner_(std::move(call.owner)),
      callbacks_(std::move(callbacks)) {}

bool Request::done() {
  const State state = state_.load(std::memory_order_acquire);
  return state == State::Done || (state == State::InCallback && Callbacks::inside());
}

void Request::mark_awaited() {
  uint64_t never = 0;
  awaited_since_ns_.compare_exchange_strong(never, now_ns(), std::memory_order_relaxed);
}

Status Request::wait_for(State state, const Deadline& deadline) {
  const auto reached = [&] { return state_.load(std::memory_order_acquire) >= state; };
  while (!reached()) {
    if (deadline.expired()) return Status::timeout("it is still running");
    std::unique_lock lock(mutex_);
    const std::chrono::duration<double> slice(std::min(deadline.remaining(), kInterruptPollMs * 1e-3));
    if (changed_.wait_for(lock, slice, reached)) break;
    lock.unlock();
    if (poll_interrupt()) return interrupted_status();
  }
  return status_;
}

Status Request::wait_for_end(const Deadline& deadline) { return wait_for(State::InCallback, deadline); }

Error Request::wait(double seconds) {
  if (seconds <= 0) mark_awaited();
  const Status status =
      wait_for(Callbacks::inside() ? State::InCallback : State::Done, Deadline::after(seconds > 0 ? seconds : -1));
  callbacks_->release_owners();
  return failure_of(name_, status);
}

bool Request::then(std::function<void()> callback) {
  mark_awaited();
  const std::lock_guard lock(mutex_);
  if (state_.load(std::memory_order_relaxed) != State::Running) return false;
  callback_ = std::move(callback);
  nesting_ = Callbacks::nesting();
  return true;
}

void Request::on_ended(std::function<void(const Status&)> listener) {
  std::unique_lock lock(mutex_);
  if (state_.load(std::memory_order_relaxed) == State::Running) {
    listener_ = std::move(listener);
    return;
  }
  lock.unlock();
  listener(status_);
}

void Request::set_state(State state) {
  const std::lock_guard lock(mutex_);
  state_.store(state, std::memory_order_release);
  changed_.notify_all();
}

void Request::end(const Status& status, int source) {
  job_ = Job();
  if (on_end_) on_end_(failure_of(name_, status), source);
  on_end_ = nullptr;
  std::unique_lock lock(mutex_);
  status_ = status;
  if (!callback_) {
    callbacks_->retire(std::move(owner_));
    state_.store(State::Done, std::memory_order_release);
  } else {
    state_.store(State::InCallback, std::memory_order_release);
    const bool nested = nesting_ != nullptr;
    // The request's own members carry the callback and the owner, so that no copy of them dies on this thread.
    callbacks_->run_later(
        [self = shared_from_this()] {
          std::exchange(self->callback_, nullptr)();
          self->owner_ = self->nesting_ = nullptr;
          self->set_state(State::Done);
        },
        nested);
  }
  changed_.notify_all();
  const std::function<void(const Status&)> listener = std::exchange(listener_, nullptr);
  lock.unlock();
  if (listener) listener(status);
}

}  // namespace theseus::pg
