// An accepted call from its start to its end, shared by the caller's Work and the thread that runs it.
#pragma once

#include <atomic>

#include "process_group/callbacks.h"
#include "process_group/job.h"

namespace theseus::pg {

// The error of a call that was accepted and has failed; none for success.
Error failure_of(const char* call_name, const Status& status);
// The message, with the phrase by which programs recognise such a failure on gloo, which has no error types.
std::string with_gloo_phrase(const Status& status);

class Request : public std::enable_shared_from_this<Request> {
 public:
  // Takes on_end and owner out of `call`.
  Request(const char* name, Call& call, Job job, std::shared_ptr<Callbacks> callbacks);

  // As those of Work.
  bool done();
  Error wait(double seconds);
  bool then(std::function<void()> callback);

  // For the thread that runs the call, until end().
  Job& job() { return job_; }
  // Called once. `source`: of a receive.
  void end(const Status& status, int source = kAnySource);

  // Has `listener` called with the status, by end() or at once. At most one for each request.
  void on_ended(std::function<void(const Status&)> listener);

  // Waits for end() alone, whatever the callback does. Returns its status, or why the deadline has ended the wait.
  Status wait_for_end(const Deadline& deadline);
  // When a wait without a timeout of its own began for this call; 0: there is none. As with gloo, the group's timeout
  // does not run for a send or receive that is merely posted.
  uint64_t awaited_since_ns() const { return awaited_since_ns_.load(std::memory_order_relaxed); }
  void mark_awaited();

 private:
  enum class State : uint8_t { Running, InCallback, Done };
  Status wait_for(State state, const Deadline& deadline);
  void set_state(State state);

  const char* const name_;
  Job job_;
  std::function<void(const Error&, int)> on_end_;
  std::shared_ptr<void> owner_;
  const std::shared_ptr<Callbacks> callbacks_;
  std::atomic<uint64_t> awaited_since_ns_{0};

  std::mutex mutex_;
  std::condition_variable changed_;
  std::atomic<State> state_{State::Running};
  Status status_;  // written once, before the state leaves Running
  std::function<void(const Status&)> listener_;
  std::function<void()> callback_;
  std::shared_ptr<void> nesting_;  // see Callbacks::nesting()
};

}  // namespace theseus::pg
