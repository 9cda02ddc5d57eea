// An engine runs a communicator's requests. There are three: on host memory, with this library's kernels on a GPU, and
// the real NCCL. Methods are called under the communicator's lock unless noted.
#pragma once

#include <memory>

#include "engines/batch.h"
#include "engines/request.h"
#include "priority/coflow.h"

namespace theseus {

// The methods have bodies for an engine that leaves no work queued and holds no GPU memory.
class Engine {
 public:
  virtual ~Engine() = default;

  // From any thread. Makes queued work end without waiting for peers, with undefined results.
  virtual void abort_work() {}
  // From any thread.
  virtual DeviceBytes device_bytes() const { return {}; }
  // Collective. Waits for queued work and frees GPU memory; no call runs until resume().
  virtual Status suspend() { return {}; }
  virtual Status resume() { return {}; }
};

// An engine that runs plans. It owns the resource tree and the builder that fills it. A call returns when its result is
// there, unless the engine is a StreamEngine.
class PlanEngine : public Engine {
 public:
  // From any thread. Whether the engine can access the memory in a call on `stream`. `name` is for the error message.
  virtual Status check_buffer(const char* name, const void* pointer, void* stream) const = 0;

  virtual ResourceTree& resources() = 0;
  // Whether this rank can run its part of a plan from outside. Opens the plan's connections.
  virtual Status check_plan(const Plan& plan) = 0;

  // Runs and counts a collective that has a plan. A failure ends the communicator.
  virtual Status run(Request& request) = 0;
  virtual std::unique_ptr<Batch> new_batch() = 0;
  // An AllReduce of one byte of the engine's own memory.
  virtual CollectiveCall barrier_call() = 0;
  // Applies to what is sent to other hosts from now on.
  virtual void set_urgency(const Urgency& urgency) = 0;
  // Waits until what finished calls sent to other hosts is on its way.
  virtual Status flush() = 0;
};

}  // namespace theseus
