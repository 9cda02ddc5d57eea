#include "engines/cuda/execution/cuda_builder.h"

#include <algorithm>
#include <utility>

#include "compiler/codegen/launch_shape.h"
#include "compiler/sliced.h"
#include "engines/program/rail_loads.h"
#include "schedule/places.h"

namespace theseus {
namespace {

Status check_folds(const RankPlan& part) {
  if (fits_kernels(part)) return {};
  return Status::usage("a plan folds more than " + std::to_string(device::kMaxOperands) +
                       " values at once, the most that this engine takes");
}

// Messages of each connection in a micro-batch.
std::vector<uint64_t> messages_of(const RankPlan& part) {
  std::vector<uint64_t> messages(part.connections.size());
  const auto count = [&messages](int16_t connection) {
    if (connection >= 0) ++messages[static_cast<size_t>(connection)];
  };
  for (const ThreadBlock& block : part.thread_blocks) {
    for (const Instruction& instruction : block.instructions) {
      if (instruction.fold.empty()) count(instruction.recv);
      count(instruction.send);
      for (const int16_t operand : instruction.fold) count(operand);
    }
  }
  return messages;
}

}  // namespace

CudaBuilder::CudaBuilder(int rank, const GpuProfile& gpu, CudaDevice& device, CudaKernels& kernels,
                         ScheduleSource& schedules)
    : rank_(rank), gpu_(gpu), device_(device), kernels_(kernels), schedules_(schedules) {}

Result<std::shared_ptr<Part>> CudaBuilder::build(Layer layer, const ResourceRequest& request, const Parts& above,
                                                 Delta& delta) {
  switch (layer) {
    case Layer::Global: return std::shared_ptr<Part>(std::make_shared<CudaGlobal>());
    case Layer::Schedule: return schedule_part(request, delta);
    case Layer::Buffer: return links_part(part_at<CudaSchedule>(above, Layer::Schedule), delta);
    case Layer::Range: return range_part(request, part_at<CudaSchedule>(above, Layer::Schedule));
  }
  return Status::internal("no such layer");
}

Result<std::shared_ptr<Part>> CudaBuilder::migrate(Layer layer, const ResourceRequest& request, const Parts& above,
                                                   const std::shared_ptr<Part>& old, bool, Delta& delta) {
  return layer == Layer::Global ? old : build(layer, request, above, delta);
}

Result<std::shared_ptr<Part>> CudaBuilder::schedule_part(const ResourceRequest& request, Delta& delta) {
  Result<SchedulePlan> source = schedules_.plan_of(request.schedule);
  if (!source.ok()) return source.status();
  Result<const RankPlan*> own = Program::part_of(*source->plan, rank_);
  if (!own.ok()) return own.status();
  THESEUS_TRY(check_folds(**own));
  auto part = std::make_shared<CudaSchedule>();
  part->name = source->plan->name;
  part->plan = source->plan;
  part->part = *own;
  part->program = flatten(*source->plan, **own, source->sliced && device_.geometry().slots >= kFusedSlots);
  if (source->sliced) {
    part->slicing =
        slicing_of(part->plan->most_far_connections, device_.geometry().slot_bytes, gpu_.max_blocks, source->small);
  }
  const std::vector<uint8_t> image = part->program.image();
  Result<DeviceMemory> uploaded = device_.upload(image.data(), image.size());
  if (!uploaded.ok()) return uploaded.status();
  part->image = std::move(*uploaded);
  delta.made += part->program.blocks.size();
  return std::shared_ptr<Part>(std::move(part));
}

// A sliced plan uses channel 0 alone, so each slice takes the channel of its number.
Result<std::shared_ptr<Part>> CudaBuilder::links_part(const CudaSchedule& schedule, Delta& delta) {
  const size_t per_block = schedule.program.links_per_block();
  const std::vector<uint64_t> messages = messages_of(*schedule.part);
  const std::vector<float> loads = rail_loads(*schedule.part);
  auto part = std::make_shared<CudaLinks>();
  std::vector<device::Link*> links;
  for (uint32_t slice = 0; slice < schedule.slicing.slices; ++slice) {
    for (const FlatBlock& block : schedule.program.blocks) {
      for (const int16_t id : block.links) {
        Connection connection = schedule.part->connections[static_cast<size_t>(id)];
        if (device_.is_far(connection.peer) && schedule.slicing.long_slots) connection.channel = kLongSlotChannel;
        if (device_.is_far(connection.peer) && schedule.slicing.low_latency) connection.channel = kLowLatencyChannel;
        connection.channel = static_cast<int16_t>(connection.channel + slice);
        bool fresh = false;
        Result<device::Link*> link = device_.link(connection, fresh);
        if (!link.ok()) return link.status();
        links.push_back(*link);
        if (slice == 0) ++(fresh ? delta.opened : delta.kept);
        if (ProxyEnd* const end = device_.proxy_end(connection))
          part->proxied.push_back({end, messages[static_cast<size_t>(id)], loads[static_cast<size_t>(id)]});
      }
      links.resize(links.size() + per_block - block.links.size());
    }
  }
  Result<DeviceMemory> pointers =
      device_.upload(static_cast<const void*>(links.data()), links.size() * sizeof(device::Link*));
  if (!pointers.ok()) return pointers.status();
  part->pointers = std::move(*pointers);
  part->slices = schedule.slicing.slices;
  part->has_gpu_direct = std::ranges::all_of(
      part->proxied, [](const ProxyUse& use) { return !use.end->connection().outgoing || use.end->has_gpu_direct(); });
  return std::shared_ptr<Part>(std::move(part));
}

// A kernel whose TBs cannot all run at once would deadlock. The other ranks on this GPU have as many TBs.
Status CudaBuilder::check_resident(const CudaSchedule& schedule, uint32_t blocks, const CudaKernel& kernel) const {
  if (blocks <= kMaxCudaBlocks && device_.residency().fits(blocks, kernel.resident)) return {};
  const std::string sharing =
      device_.sharers() == 1 ? "" : " on each of the " + std::to_string(device_.sharers()) + " ranks of this GPU";
  return Status::usage("plan '" + schedule.name + "' has " + std::to_string(blocks) + " thread blocks" + sharing +
                       ", but " + device_.info().name + " can run " +
                       std::to_string(std::min(kernel.resident, kMaxCudaBlocks)) +
                       " of them at once: give every rank a GPU of its own, or choose a schedule with fewer");
}

Result<std::shared_ptr<Part>> CudaBuilder::range_part(const ResourceRequest& request, const CudaSchedule& schedule) {
  const Plan& plan = *schedule.plan;
  const ShapeKey key = shape_key_of(request.range);
  const LaunchShape shape =
      launch_shape(plan, key.count, size_of(key.type), device_.geometry().limits(schedule.slicing));
  // A plan that only copies has no arithmetic, so one kernel serves all types.
  const bool reduces = is_reducing(plan.collective);
  PlanKernel kind{reduces ? key.type : DataType::Float32, reduces ? key.op : RedOp::Sum, shape.protocol,
                  scales_input(request.range)};

  auto part = std::make_shared<CudaRange>();
  part->request = shaped_request(plan, schedule.program, key.count, size_of(key.type), shape);
  part->request.type = static_cast<device::Type>(kind.type);
  part->request.reduction = static_cast<device::Reduction>(kind.op);
  part->scratch_bytes = size_t{schedule.program.scratch_chunks()} * part->request.scratch_stride;

  Result<const CudaKernel*> kernel = kernels_.interpreter();
  if (!kernel.ok()) return kernel.status();
  part->interpreter = *kernel;
  THESEUS_TRY(check_resident(schedule, part->request.blocks * shape.slices, **kernel));
  if (device_.generates()) {
    kind.regular = device::is_regular(part->request);
    const std::string specialisation = specialisation_of(schedule.program, kind);
    part->generated = kernels_.generate(specialisation, [specialisation] { return plan_text(specialisation); });
  }
  return std::shared_ptr<Part>(std::move(part));
}

size_t CudaBuilder::arena_need(const Parts& parts) const {
  return part_at<CudaRange>(parts, Layer::Range).scratch_bytes;
}

size_t CudaBuilder::arena_size(const Part& global) const {
  return static_cast<const CudaGlobal&>(global).arena.bytes();
}

Result<std::shared_ptr<Part>> CudaBuilder::resize_arena(const std::shared_ptr<Part>& global, bool in_use,
                                                        size_t bytes) {
  Result<DeviceMemory> arena = device_.allocate(bytes);
  if (!arena.ok()) return arena.status();
  const std::shared_ptr<Part> part = in_use ? std::make_shared<CudaGlobal>() : global;
  static_cast<CudaGlobal&>(*part).arena = std::move(*arena);
  return part;
}

Status CudaBuilder::check_plan(const Plan& plan) {
  Result<const RankPlan*> own = Program::part_of(plan, rank_);
  if (!own.ok()) return own.status();
  THESEUS_TRY(check_folds(**own));
  for (const Connection& connection : (*own)->connections) {
    bool fresh = false;
    Result<device::Link*> link = device_.link(connection, fresh);
    if (!link.ok()) return link.status();
  }
  return {};
}

std::function<Status(const Plan&)> CudaBuilder::size_check() {
  const Result<const CudaKernel*> kernel = kernels_.interpreter();
  uint32_t room = kMaxCudaBlocks;
  while (kernel.ok() && room > 0 && !device_.residency().fits(room, (*kernel)->resident)) --room;
  // Plans from outside keep their own TBs, which only a limit that the job has set is to restrict.
  if (gpu_.block_limit > 0) room = std::min(room, static_cast<uint32_t>(gpu_.block_limit));
  return [rank = rank_, room](const Plan& plan) -> Status {
    const Result<const RankPlan*> own = Program::part_of(plan, rank);
    if (!own.ok()) return own.status();
    if ((*own)->thread_blocks.size() <= room) return check_folds(**own);
    return Status::usage("its plan gives rank " + std::to_string(rank) + " " +
                         std::to_string((*own)->thread_blocks.size()) +
                         " thread blocks, but its GPU, maxCTAs or NCCL_MAX_CTAS has room for " + std::to_string(room));
  };
}

CudaResources cuda_resources(const PartPointers& parts) {
  return {&part_at<CudaGlobal>(parts, Layer::Global), &part_at<CudaSchedule>(parts, Layer::Schedule),
          &part_at<CudaLinks>(parts, Layer::Buffer), &part_at<CudaRange>(parts, Layer::Range)};
}

}  // namespace theseus
