// An engine whose calls return when they are queued on their stream. Methods are called under the communicator's lock
// unless noted.
#pragma once

#include <functional>
#include <span>

#include "base/clock.h"
#include "engines/engine.h"

namespace theseus {

class StreamEngine : public PlanEngine {
 public:
  // --- From any thread.
  // Whether the buffers are those of a real GPU, not of the emulator.
  virtual bool on_gpu() const = 0;
  // Fails the communicator if queued work has gone wrong.
  virtual Status poll_failure() = 0;
  // Whether queued work may still be running, in which case that work decides if a departed rank matters.
  virtual Result<bool> may_be_running() const = 0;
  // Hands to the network what queued work has sent so far, for as long as `deadline` allows.
  virtual void drain(const Deadline& deadline) = 0;
  // What connects this rank with another, for displays. Null: the links do.
  virtual const char* transport_to(int peer) const = 0;

  // --- Calls.
  // Refuses plans that are too large for the GPU.
  virtual PlanCheck size_check() = 0;
  // Whether a request on this stream runs once, and now. One that a graph captures does neither.
  virtual bool can_time(void* stream) const = 0;
  // Runs `call`, which selects and runs one request, and lets these share what the engine asks its driver.
  virtual Status in_call(const std::function<Status()>& call) = 0;
  // Sees every collective in order, even an empty one, and does now what run() would have to wait for.
  virtual Status prepare(const Request& request) = 0;
  // What the real NCCL queues on `streams` between these two is ordered, traced and timed like a launch of `calls`.
  virtual Status begin_foreign(std::span<void* const> streams, const std::vector<CallRecord>& calls) = 0;
  virtual Status end_foreign(std::span<void* const> streams) = 0;
  // Waits until all queued work is done.
  virtual Status synchronize() = 0;
  // Allocates the scratch memory of relays (select/balance/relay_program.h), unless it is there.
  virtual Status prepare_relays(size_t bytes) = 0;
  // The same for the buffers of a proof (plans/plan_proofs.h), of up to `bytes` each.
  virtual Status prepare_proof(size_t bytes) = 0;
  // Both as in Communicator.
  virtual bool register_buffer(const void* data, size_t bytes) = 0;
  virtual void deregister_buffer(const void* data) = 0;

  // --- Life cycle, in this order.
  // The engine is about to take calls, and its telemetry has started.
  virtual void start() = 0;
  // Closes the connections to other hosts that the engine has taken from the links.
  virtual void close_network() = 0;
  // The engine makes no more use of the control plane. Not under the lock.
  virtual void stop() = 0;
};

}  // namespace theseus
