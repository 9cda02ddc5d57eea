// The resource tree's builder for GPUs.
//
//   L0 Global     memory for Scratch
//   L1 Schedule   the program that kernels read, uploaded
//   L2 Buffer     the links of its connections, for each slice
//   L3 Range      slices, pieces and protocol; the generated kernel, once that is made
//
// As on the host, connections do not depend on the user's buffer. All that a launch needs is made by the walk, so that
// the launch itself neither allocates nor waits.
#pragma once

#include <memory>
#include <string>

#include "engines/cuda/execution/cuda_device.h"
#include "engines/cuda/execution/cuda_kernels.h"
#include "engines/program/schedule_source.h"
#include "resource/tree.h"

namespace theseus {

struct CudaGlobal final : Part {
  size_t bytes() const override { return sizeof *this + arena.bytes(); }
  DeviceMemory arena;
};

struct CudaSchedule final : Part {
  size_t bytes() const override { return sizeof *this + 2 * image.bytes(); }
  std::string name;  // of the plan
  std::shared_ptr<const Plan> plan;
  const RankPlan* part = nullptr;  // in `plan`
  FlatProgram program;
  DeviceMemory image;  // of the program
  Slicing slicing{};
};

struct CudaLinks final : Part {
  size_t bytes() const override { return sizeof *this + pointers.bytes(); }
  DeviceMemory pointers;          // see device::Request::links
  std::vector<ProxyUse> proxied;  // connections to other hosts, slice by slice
  uint32_t slices = 1;
  bool has_gpu_direct = true;  // on all of them that are outgoing

  std::span<const ProxyUse> proxied_by(const device::Request& request) const {
    return std::span(proxied).first(proxied.size() / slices * request.slices);
  }
};

struct CudaRange final : Part {
  size_t bytes() const override { return sizeof *this; }
  device::Request request{};  // the fields that follow from count, type and operation
  size_t scratch_bytes = 0;
  const CudaKernel* interpreter = nullptr;
  std::shared_ptr<const CudaKernels::Generated> generated;  // null: THESEUS_KERNELS asks for none
};

// The parts of a path in a tree with a CudaBuilder.
struct CudaResources {
  const CudaGlobal* global;
  const CudaSchedule* schedule;
  const CudaLinks* links;
  const CudaRange* range;

  // A NIC reads as much of each chunk as the longest has, so all must be equally long.
  bool can_lend() const { return links->proxied.empty() || (links->has_gpu_direct && range->request.longer == 0); }
};
CudaResources cuda_resources(const PartPointers& parts);

class CudaBuilder final : public Builder {
 public:
  // The last three arguments outlive the builder.
  CudaBuilder(int rank, const GpuProfile& gpu, CudaDevice& device, CudaKernels& kernels, ScheduleSource& schedules);

  Result<std::shared_ptr<Part>> build(Layer layer, const ResourceRequest& request, const Parts& above,
                                      Delta& delta) override;
  // Parts are immutable, so a migrated one is rebuilt; uploading only the difference would be no faster.
  Result<std::shared_ptr<Part>> migrate(Layer layer, const ResourceRequest& request, const Parts& above,
                                        const std::shared_ptr<Part>& old, bool in_use, Delta& delta) override;
  size_t arena_need(const Parts& parts) const override;
  size_t arena_size(const Part& global) const override;
  Result<std::shared_ptr<Part>> resize_arena(const std::shared_ptr<Part>& global, bool in_use, size_t bytes) override;

  // Whether this rank's part of a plan from outside can run here; opens its connections.
  Status check_plan(const Plan& plan);
  // Whether that part fits on the GPU at all. The function needs neither the builder nor the driver.
  std::function<Status(const Plan&)> size_check();

 private:
  Result<std::shared_ptr<Part>> schedule_part(const ResourceRequest& request, Delta& delta);
  Result<std::shared_ptr<Part>> links_part(const CudaSchedule& schedule, Delta& delta);
  Result<std::shared_ptr<Part>> range_part(const ResourceRequest& request, const CudaSchedule& schedule);
  Status check_resident(const CudaSchedule& schedule, uint32_t blocks, const CudaKernel& kernel) const;

  int rank_;
  GpuProfile gpu_;
  CudaDevice& device_;
  CudaKernels& kernels_;
  ScheduleSource& schedules_;
};

}  // namespace theseus
