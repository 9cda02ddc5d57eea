// The resource tree's builder for the host engine: what the four layers hold where TBs are resumable programs and
// connections belong to the communicator.
//
//   L0 Global     an Execution: the arena for Scratch, states of thread blocks; and room for staged copies
//   L1 Schedule   Synchronisation: loops, waits, groups of copies
//   L2 Buffer     a Program: the thread blocks bound to connections
//   L3 Range      a Shape: pieces and offsets
//
// A connection is opened when the first program needs it and is never closed before its communicator, so its counters
// outlive every migration. On the host it does not depend on the user's buffer: one BufferKey serves for all.
#pragma once

#include <cstdint>
#include <memory>
#include <set>
#include <tuple>
#include <vector>

#include "engines/host/execution/execution.h"
#include "engines/host/execution/flat_execution.h"
#include "engines/program/program.h"
#include "engines/program/schedule_source.h"
#include "engines/program/shape.h"
#include "resource/tree.h"

namespace theseus {

struct HostGlobal final : Part {
  size_t bytes() const override { return sizeof *this + execution.bytes() + staging.capacity(); }
  Execution execution;
  std::vector<uint8_t> staging;  // for requests that run on padded copies of their buffers
};

struct HostSchedule final : Part {
  size_t bytes() const override { return sizeof *this + order->bytes(); }
  std::shared_ptr<const Synchronisation> order;
  std::weak_ptr<const Program> latest;  // the last one bound, possibly for another buffer
};

struct HostProgram final : Part {
  size_t bytes() const override { return sizeof *this + program->bytes(); }
  std::shared_ptr<const Program> program;
};

struct HostShape final : Part {
  size_t bytes() const override { return sizeof *this + flat.capacity() * sizeof(FlatStep); }
  Shape shape;
  std::vector<FlatStep> flat;                // empty: an Execution runs it
  std::shared_ptr<const Program> flattened;  // what that points into; the part above may be built anew
  size_t piece_bytes = 0;
};

class HostBuilder final : public Builder {
 public:
  // `ports` and `schedules` outlive it.
  HostBuilder(int rank, PortSource& ports, ScheduleSource& schedules);

  Result<std::shared_ptr<Part>> build(Layer layer, const ResourceRequest& request, const Parts& above,
                                      Delta& delta) override;
  Result<std::shared_ptr<Part>> migrate(Layer layer, const ResourceRequest& request, const Parts& above,
                                        const std::shared_ptr<Part>& old, bool in_use, Delta& delta) override;
  size_t arena_need(const Parts& parts) const override;
  size_t arena_size(const Part& global) const override;
  Result<std::shared_ptr<Part>> resize_arena(const std::shared_ptr<Part>& global, bool in_use, size_t bytes) override;
  void walked() override { plan_ = {}; }

  // Connections opened so far.
  size_t connections() const { return opened_.size(); }

 private:
  // Hands out the communicator's ports, and counts which of them are new.
  class Counting;
  using Connector = std::tuple<bool, int, int, int>;  // outgoing, peer, rail, channel

  Result<SchedulePlan> plan_of(uint64_t schedule);
  Result<std::shared_ptr<Part>> schedule_part(const ResourceRequest& request, const Synchronisation* previous);
  Result<std::shared_ptr<Part>> program_part(const ResourceRequest& request, const Parts& above,
                                             const Program* previous, Delta& delta);
  std::shared_ptr<Part> shape_part(const ResourceRequest& request, const Parts& above);

  int rank_;
  PortSource& ports_;
  ScheduleSource& schedules_;
  std::set<Connector> opened_;
  uint64_t plan_schedule_ = 0;
  SchedulePlan plan_;  // of plan_schedule_, for the length of a walk; or null
};

// The parts of a path in a tree with a HostBuilder.
struct HostResources {
  Execution* execution;
  std::vector<uint8_t>* staging;
  const Program* program;
  const Shape* shape;
};
inline HostResources host_resources(const PartPointers& parts) {
  auto& global = part_at<HostGlobal>(parts, Layer::Global);
  return {&global.execution, &global.staging, part_at<HostProgram>(parts, Layer::Buffer).program.get(),
          &part_at<HostShape>(parts, Layer::Range).shape};
}

}  // namespace theseus
