#include "process_group/process_group.h"

#include <algorithm>

#include "base/env.h"
#include "base/notice.h"
#include "base/os/fork.h"
#include "base/os/interrupt.h"
#include "base/os/per_process.h"
#include "process_group/buffer_pool.h"
#include "process_group/checks.h"
#include "process_group/collectives.h"
#include "process_group/messenger.h"
#include "process_group/monitored_barrier.h"
#include "process_group/pending_writes.h"
#include "ranks/priority/coflow.h"
#include "runtime/impl.h"
#include "runtime/progress_thread.h"

namespace theseus::pg {
namespace {

// Lets Ctrl-C end the waits of one call.
class Interruptible {
 public:
  explicit Interruptible(bool (*check)()) {
    if (check != nullptr) scope_.emplace(check);
  }
  Error marked(Error error) const {
    if (scope_.has_value() && scope_->triggered()) return {Error::Kind::Interrupted, interrupted_status().message()};
    return error;
  }

 private:
  std::optional<InterruptScope> scope_;
};

// Asking queued work whether it is done tells its queue that the result is needed.
void end_slack(const std::shared_ptr<theseus::Work>& queued) {
  if (queued != nullptr) (void)queued->done();
}

uint64_t kind_of(const Call& call) {
  if (call.outputs.empty()) return kNoKindOfCall;
  return kind_of_call(call.outputs[0].data, bytes_of(call.outputs[0]), static_cast<int>(call.operation));
}

// The caller's side of a request. `queued`: its place in the group's queue, or null.
class InterruptibleWork final : public Work {
 public:
  InterruptibleWork(std::shared_ptr<Request> request, std::shared_ptr<theseus::Work> queued, bool (*check)())
      : request_(std::move(request)), queued_(std::move(queued)), check_(check) {}

  bool done() override {
    if (stamp_.inherited()) return collected_ || seen_done_;
    ask();
    const bool ended = request_->done();
    seen_done_.store(ended, std::memory_order_relaxed);
    return ended;
  }
  bool then(std::function<void()> callback) override {
    has_callback_.store(true, std::memory_order_relaxed);
    return request_->then(std::move(callback));
  }
  Error wait(double seconds) override {
    if (stamp_.inherited()) return collected_ ? Error() : failure_of("wait", stamp_.check());
    ask();
    const Interruptible signals(check_);
    Error error = signals.marked(request_->wait(seconds));
    if (!error) collected_.store(true, std::memory_order_relaxed);
    return error;
  }

 private:
  // With a callback, the program may long have had the result, so a late question tells nothing.
  void ask() {
    if (!has_callback_.load(std::memory_order_relaxed) || !request_->done()) end_slack(queued_);
  }

  // A forked child is sure to have the results only if the parent had waited for them.
  const ProcessStamp stamp_;
  std::atomic<bool> collected_{false};
  std::atomic<bool> seen_done_{false};
  std::atomic<bool> has_callback_{false};
  std::shared_ptr<Request> request_;
  std::shared_ptr<theseus::Work> queued_;
  bool (*check_)();
};

class ProcessGroup final : public Group {
 public:
  ProcessGroup(Communicator* communicator, const GroupConfig& config)
      : rank_(communicator->rank()),
        size_(communicator->ranks()),
        interrupted_(config.interrupted),
        timeout_(config.timeout),
        messenger_(*communicator, timeout_),
        communicator_(communicator) {}

  int rank() const override { return rank_; }
  int size() const override { return size_; }
  void set_timeout(double seconds) override { timeout_ = seconds; }
  double timeout() const override { return timeout_; }
  std::shared_ptr<void> allocate(size_t bytes) override { return pooled_buffer(bytes); }

  Started start(Call call) override {
    const char* name = name_of(call.operation);
    if (const Status status = usable(); !status.ok()) return ended(call, failure_of(name, status));
    callbacks_->release_owners();
    Job job;
    std::byte* message = nullptr;
    if (const Status status = prepare(call, job, message); !status.ok()) {
      if (status.code() != Code::InvalidArgument) return ended(call, failure_of(name, status));
      return ended(call, {Error::Kind::Argument, std::string(name) + ": " + status.message()});
    }
    const bool point_to_point = call.operation == Operation::Send || call.operation == Operation::Receive;
    const bool collective = !point_to_point && call.operation != Operation::EndBatch;
    // Inside a theseus_py.group() the communicator would only queue what this thread submits.
    if (call.blocking && collective && queue_.idle() && group_depth() == 0) return run_here(call, job);
    const uint64_t kind = kind_of(call);
    auto request = std::make_shared<Request>(name, call, std::move(job), callbacks_);
    std::shared_ptr<theseus::Work> queued;
    if (point_to_point) {
      post(call, message, request);
    } else if (collective) {
      queued = enqueue(call, request, kind);
      if (call.blocking) end_slack(queued);
    } else {
      end_batch(request);
    }
    add_to_batch(request);
    const Error error = call.blocking && collective ? await(*request, call.operation) : Error();
    return {std::make_shared<InterruptibleWork>(request, std::move(queued), interrupted_), error};
  }

  void begin_batch() override {
    if (inherited()) return;
    const std::lock_guard lock(state_);
    batch_.clear();
    batching_ = true;
  }

  Error monitored_barrier(double seconds, bool wait_all_ranks) override {
    const Interruptible signals(interrupted_);
    Status status = usable();
    if (status.ok()) {
      status = barriers_.pass(messenger_, callbacks_, seconds >= 0 ? seconds : messenger_.timeout(), wait_all_ranks);
    }
    return signals.marked(status.ok() ? Error() : Error{Error::Kind::Backend, status.message()});
  }

  Status failure() const {
    if (inherited()) return {};
    const std::lock_guard lock(state_);
    return communicator_ == nullptr ? Status() : communicator_->failure();
  }

  Error bind_coflow(std::string_view name) override {
    const Result<CoflowType> type = parse_coflow_type(name);
    if (!type.ok()) return {Error::Kind::Argument, type.status().message()};
    if (inherited()) return failure_of("bind_coflow", stamp_.check());
    const std::lock_guard lock(state_);
    if (communicator_ == nullptr) return failure_of("bind_coflow", why_closed_);
    messenger_.bind_coflow(*type);
    return failure_of("bind_coflow", communicator_->bind_coflow(*type));
  }

  void shutdown() override {
    if (inherited()) return;
    if (!settle()) return abort();
    close(Status::usage("this process group was destroyed"), &Communicator::destroy);
  }

  void abort() override { abort_because("aborted its process group"); }

  // In a forked child, the threads and locks are the parent's.
  bool inherited() const { return stamp_.inherited(); }

  // See settle_all_groups().
  void prepare_exit(bool failing) {
    if (!usable().ok()) return;
    if (failing && (!queue_.idle() || messenger_.sending())) return abort_because("raised an uncaught exception");
    if (!settle()) return abort();
    messenger_.cancel_receives(std::nullopt);
    callbacks_->drain(messenger_.timeout());
  }

 private:
  // Waits for the outstanding collectives, sends and callbacks. False: the wait was interrupted.
  bool settle() {
    const Interruptible signals(interrupted_);
    do {
      if (!queue_.drain()) return false;
      callbacks_->drain(messenger_.timeout());
    } while (!queue_.idle());  // callbacks may start more calls
    if (!messenger_.finish_sends() && !was_interrupted() && !warned_of_sends_.exchange(true)) {
      warn_user("a process group ends with a send that its peer has not received; wait() for every isend");
    }
    return !was_interrupted();
  }

  void abort_because(const std::string& how) {
    if (inherited()) return;
    const Status why = Status::usage("this process group was aborted");
    stop(why, how);
    close(why, &Communicator::abort);
  }

  static Started ended(const Call& call, Error error) {
    if (call.on_end) call.on_end(error, kAnySource);
    return {nullptr, std::move(error)};
  }

  Status usable() const {
    THESEUS_TRY(stamp_.check());
    if (!closed_.load(std::memory_order_acquire)) return {};
    const std::lock_guard lock(state_);
    return why_closed_;
  }

  // `message`: the memory of a send or receive.
  Status prepare(const Call& call, Job& job, std::byte*& message) {
    THESEUS_TRY(check(call, rank_, size_));
    switch (call.operation) {
      case Operation::Send: message = job.readable(call.inputs[0]); break;
      // With the value, since a shorter message leaves the rest as it is.
      case Operation::Receive: message = job.writable(call.outputs[0], true); break;
      case Operation::EndBatch: break;
      default: return plan_collective(call, rank_, size_, job);
    }
    return job.status();
  }

  std::shared_ptr<theseus::Work> enqueue(const Call& call, const std::shared_ptr<Request>& request, uint64_t kind) {
    request->job().read_values([this](const Extent& input) { return writes_.overlaps(input); });
    return queue_.submit(
        [this, request, timeout = call.timeout, writes = writes_.add(call.outputs)] {
          const Status status = run(request->job(), timeout);
          writes_.remove(writes);
          request->end(status);
          return Status();
        },
        kind);
  }

  void post(const Call& call, std::byte* message, std::shared_ptr<Request> request) {
    request->job().read_values();
    const bool sends = call.operation == Operation::Send;
    const Tensor& tensor = sends ? call.inputs[0] : call.outputs[0];
    messenger_.post(
        {sends, call.peer, call.tag, message, bytes_of(tensor), type_name_of(tensor.type), std::move(request)});
  }

  Started run_here(const Call& call, Job& job) {
    const Interruptible signals(interrupted_);
    const Status status = run(job, call.timeout);
    // As with gloo, a barrier also ends the callbacks of the calls before it.
    if (status.ok() && call.operation == Operation::Barrier) callbacks_->drain(messenger_.timeout());
    return ended(call, signals.marked(failure_of(name_of(call.operation), status)));
  }

  Status run(Job& job, double timeout) {
    const std::lock_guard lock(running_);
    THESEUS_TRY(usable());
    communicator_->set_timeout(timeout > 0 ? timeout : timeout_.load());
    return job.run(*communicator_);
  }

  void add_to_batch(const std::shared_ptr<Request>& request) {
    if (!batching_.load(std::memory_order_relaxed)) return;
    const std::lock_guard lock(state_);
    batch_.push_back(request);
  }

  // `batch` ends with the last of its calls, and with their first failure. It holds up no later call.
  void end_batch(const std::shared_ptr<Request>& batch) {
    struct Open {
      std::mutex mutex;
      size_t calls = 0;
      Status failure;
    };
    std::unique_lock lock(state_);
    batching_ = false;
    const std::vector<std::shared_ptr<Request>> members = std::exchange(batch_, {});
    lock.unlock();
    if (members.empty()) return batch->end({});
    const auto open = std::make_shared<Open>();
    open->calls = members.size();
    for (const std::shared_ptr<Request>& member : members) {
      member->mark_awaited();
      member->on_ended([open, batch](const Status& status) {
        const std::lock_guard counting(open->mutex);
        if (open->failure.ok()) open->failure = status;
        if (--open->calls == 0) batch->end(open->failure);
      });
    }
  }

  // Waits for a blocking collective that was queued. After an interrupt its tensors belong to the program again, so it
  // must be stopped.
  Error await(Request& request, Operation operation) {
    const Interruptible signals(interrupted_);
    const Error error = request.wait(0);
    if (was_interrupted()) {
      stop(interrupted_status(), "was interrupted in a call");
      (void)request.wait_for_end(Deadline::never()).ok();
    } else if (!error && operation == Operation::Barrier) {
      callbacks_->drain(messenger_.timeout());
    }
    return signals.marked(error);
  }

  void stop(const Status& why, const std::string& how) {
    const std::lock_guard lock(state_);
    if (communicator_ != nullptr) communicator_->stop(why, how);
  }

  void close(const Status& why, Status (*end)(Communicator*)) {
    {
      const std::lock_guard lock(state_);
      if (!closed_.load(std::memory_order_relaxed)) why_closed_ = why;
      closed_.store(true, std::memory_order_release);
      batch_.clear();
    }
    messenger_.close(why, /*delivers=*/end == &Communicator::destroy);
    queue_.drain();
    {
      const std::lock_guard running(running_);
      std::unique_lock lock(state_);
      Communicator* const communicator = std::exchange(communicator_, nullptr);
      lock.unlock();
      (void)end(communicator).ok();  // whatever failed has been reported to its call
    }
    callbacks_->drain(settings::heartbeat_timeout());
    callbacks_->close();
    callbacks_->release_owners();
  }

  const ProcessStamp stamp_;
  const int rank_;
  const int size_;
  bool (*const interrupted_)();
  std::atomic<double> timeout_;
  const std::shared_ptr<Callbacks> callbacks_ = std::make_shared<Callbacks>();
  Messenger messenger_;
  MonitoredBarriers barriers_;
  PendingWrites writes_;
  std::atomic<bool> warned_of_sends_{false};  // a group may settle twice: at exit, and when it is released

  std::mutex running_;          // held while a job runs; taken before `state_`
  mutable std::mutex state_;    // guards what follows
  Communicator* communicator_;  // null once closed; changed under both locks
  std::atomic<bool> closed_{false};
  Status why_closed_;
  std::atomic<bool> batching_{false};
  std::vector<std::shared_ptr<Request>> batch_;

  ProgressThread queue_;  // last, so that its thread ends first
};

struct Registry {
  std::mutex mutex;
  std::vector<std::weak_ptr<ProcessGroup>> groups;
};

Registry& registry() {
  return per_process([] { return new Registry; });
}

std::vector<std::weak_ptr<ProcessGroup>> all_groups() {
  const std::lock_guard lock(registry().mutex);
  return registry().groups;
}

}  // namespace

Result<std::shared_ptr<Group>> join_group(const UniqueId& id, int size, int rank, const GroupConfig& config) {
  CommConfig options;
  options.name = config.name;
  options.host_memory = true;
  options.side_links = true;
  options.is_torch_group = true;
  options.init_timeout = config.init_timeout;
  options.patience = config.patience;
  options.gloo_names = config.gloo_names;
  options.lineage = config.lineage;
  const Result<Communicator*> communicator = Communicator::init(id, size, rank, options);
  if (!communicator.ok()) return communicator.status();
  const auto end = [on_release = config.on_release](ProcessGroup* group) {
    if (group->inherited()) return;
    const std::function<void()> wait = [group] {
      group->shutdown();
      delete group;
    };
    on_release != nullptr ? on_release(wait) : wait();
  };
  const std::shared_ptr<ProcessGroup> group(new ProcessGroup(*communicator, config), end);
  const std::lock_guard lock(registry().mutex);
  std::erase_if(registry().groups, [](const std::weak_ptr<ProcessGroup>& each) { return each.expired(); });
  registry().groups.push_back(group);
  return std::shared_ptr<Group>(group);
}

Status remote_failure_of_groups() {
  for (const std::weak_ptr<ProcessGroup>& each : all_groups()) {
    const std::shared_ptr<ProcessGroup> group = each.lock();
    if (Status failure = group ? group->failure() : Status(); failure.code() == Code::RemoteError) return failure;
  }
  return {};
}

void settle_all_groups(bool failing) {
  for (const std::weak_ptr<ProcessGroup>& each : all_groups()) {
    if (const std::shared_ptr<ProcessGroup> group = each.lock()) group->prepare_exit(failing);
  }
}

}  // namespace theseus::pg
