// The engine for buffers in host memory: the thread that makes a call also runs it, in the wait loop.
#pragma once

#include <memory>

#include "drivers/cuda/real/program_gpus.h"
#include "engines/engine.h"

namespace theseus {

// Refuses GPU memory where host memory is needed: the processor would crash on it.
class HostBufferCheck {
 public:
  // `host_memory`: see CommConfig.
  explicit HostBufferCheck(bool host_memory) : host_memory_(host_memory) {}
  Status operator()(const char* name, const void* pointer) const;

 private:
  bool host_memory_;
  const cuda::ProgramsGpus& gpus_ = cuda::ProgramsGpus::get();
};

// `plans` outlives the engine. `budget`: of its resource tree, in bytes.
std::unique_ptr<PlanEngine> make_host_engine(const CommParts& parts, ScheduleSource& plans, size_t budget,
                                             const HostBufferCheck& check_buffer);

}  // namespace theseus
