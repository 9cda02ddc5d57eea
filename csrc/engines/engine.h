// Runs one communicator's requests on the memory that its buffers are in. An executor owns the resource tree and the
// builder that fills it.
//
// The host executor is synchronous: a call returns when its result is there. The CUDA executor is not: a call returns
// when it is queued on its stream. The methods with a body here are those that a synchronous executor does not need.
// Methods are called under the communicator's lock unless noted.
#pragma once

#include <functional>
#include <memory>
#include <span>

#include "base/clock.h"
#include "engines/batch.h"
#include "engines/request.h"
#include "priority/coflow.h"

namespace theseus {

class Executor {
 public:
  virtual ~Executor() = default;

  // --- From any thread.
  virtual bool synchronous() const = 0;
  // Whether the buffers are those of a real GPU, not of the emulator.
  virtual bool on_gpu() const { return false; }
  // Whether the executor can access the memory. `name` is for the error message.
  virtual Status check_buffer(const char* name, const void* pointer) const = 0;
  // Fails the communicator if queued work has gone wrong.
  virtual Status poll_failure() { return {}; }
  // Whether queued work may still be running, in which case that work decides if a departed rank matters.
  virtual Result<bool> may_be_running() const { return false; }
  // Hands to the network what queued work has sent so far, for as long as `deadline` allows.
  virtual void drain(const Deadline& /*deadline*/) {}
  // Makes queued work end without waiting for peers, with undefined results.
  virtual void abort_work() {}
  virtual DeviceBytes device_bytes() const { return {}; }
  // What connects this rank with another, for displays. Null: the links do.
  virtual const char* transport_to(int /*peer*/) const { return nullptr; }

  // --- Plans.
  virtual ResourceTree& resources() = 0;
  // Whether this rank can run its part of a plan from outside. Opens the plan's connections.
  virtual Status check_plan(const Plan& plan) = 0;
  // Refuses plans that are too large for this executor; null: none is.
  virtual PlanCheck size_check() { return nullptr; }

  // --- Calls.
  // Whether a request on this stream runs once, and now. One that a graph captures does neither.
  virtual bool can_time(void* /*stream*/) const { return true; }
  // Runs `call`, which selects and runs one request, and lets these share what the executor asks its driver.
  virtual Status in_call(const std::function<Status()>& call) { return call(); }
  // Sees every collective in order, even an empty one, and does now what run() would have to wait for.
  virtual Status prepare(const Request& /*request*/) { return {}; }
  // Runs and counts a request that has a plan. A failure ends the communicator.
  virtual Status run(Request& request) = 0;
  virtual std::unique_ptr<Batch> new_batch() = 0;
  // What the real NCCL queues on `streams` between these two is ordered, traced and timed like a launch of `calls`.
  virtual Status begin_foreign(std::span<void* const> /*streams*/, const std::vector<CallRecord>& /*calls*/) {
    return {};
  }
  virtual Status end_foreign(std::span<void* const> /*streams*/) { return {}; }
  // An AllReduce of one byte of the executor's own memory.
  virtual CollectiveCall barrier_call() = 0;
  // Waits until all queued work is done.
  virtual Status synchronize() { return {}; }
  // Applies to what is sent to other hosts from now on.
  virtual void set_urgency(const Urgency& urgency) = 0;
  // Both as in Communicator.
  virtual bool register_buffer(const void* /*data*/, size_t /*bytes*/) { return false; }
  virtual void deregister_buffer(const void* /*data*/) {}
  // Collective. Waits for queued work and frees GPU memory; no call runs until resume().
  virtual Status suspend() { return {}; }
  virtual Status resume() { return {}; }

  // --- Life cycle, in this order.
  // The communicator is about to become ready, and its telemetry has started.
  virtual void start() {}
  // Waits until what finished calls sent to other hosts is on its way.
  virtual Status flush() = 0;
  // Closes the connections to other hosts that the executor has taken from the links.
  virtual void close_network() {}
  // The executor makes no more use of the control plane. Not under the lock.
  virtual void stop() {}
};

}  // namespace theseus
