// The cost model for GPUs. The tuples are the named ones of theseus_py/gpu_model.py.
#include <pybind11/pybind11.h>

#include "bindings/errors.h"
#include "bindings/module.h"
#include "compiler/algorithms/registry.h"
#include "compiler/compile.h"
#include "select/cost/plan_kernel.h"

namespace py = pybind11;

namespace theseus::bindings {
namespace {

template <class... Fields>
void unpack_tuple(const py::handle& tuple, Fields&... fields) {
  const auto items = tuple.cast<py::tuple>();
  if (items.size() != sizeof...(fields)) throw py::type_error("pass the named tuples of theseus_py.gpu_model");
  size_t index = 0;
  ((fields = items[index++].cast<Fields>()), ...);
}

KernelCode kernel_code_of(const py::handle& tuple) {
  KernelCode c;
  unpack_tuple(tuple, c.ll, c.threads, c.unroll, c.sources_at_once, c.moves_at_once, c.entry_loads, c.step_loads,
               c.move_loads, c.send_fences, c.receive_fences);
  if (std::min({c.threads, c.unroll, c.sources_at_once, c.moves_at_once}) < 1) {
    throw py::value_error("threads, unroll, sources_at_once and moves_at_once must be at least 1");
  }
  return c;
}

ModelKernel model_kernel_of(const py::handle& tuple) {
  ModelKernel k;
  py::object code, steps;
  unpack_tuple(tuple, code, steps, k.blocks, k.batches, k.relays, k.link_bytes, k.crossing_bytes, k.in_graph);
  k.code = kernel_code_of(code);
  for (const py::handle given : steps) {
    ModelStep& step = k.steps.emplace_back();
    py::object moves;
    unpack_tuple(given, moves, step.awaits, step.times);
    for (const py::handle move : moves) {
      ModelMove& m = step.moves.emplace_back();
      unpack_tuple(move, m.bytes, m.buffers, m.slots, m.peer_buffers, m.copies, m.sends, m.times);
    }
  }
  return k;
}

py::tuple tuple_of_kernel(const ModelKernel& k) {
  const KernelCode& c = k.code;
  py::list steps;
  for (const ModelStep& step : k.steps) {
    py::list moves;
    for (const ModelMove& m : step.moves) {
      moves.append(py::make_tuple(m.bytes, m.buffers, m.slots, m.peer_buffers, m.copies, m.sends, m.times));
    }
    steps.append(py::make_tuple(moves, step.awaits, step.times));
  }
  const py::tuple code = py::make_tuple(c.ll, c.threads, c.unroll, c.sources_at_once, c.moves_at_once, c.entry_loads,
                                        c.step_loads, c.move_loads, c.send_fences, c.receive_fences);
  return py::make_tuple(code, steps, k.blocks, k.batches, k.relays, k.link_bytes, k.crossing_bytes, k.in_graph);
}

GpuMachine machine_of_gpus(const py::handle& gpus) {
  GpuMachine machine = gpu_machine(gpu_profile_of(gpus));
  const auto link_rate = gpus.attr("link_rate").cast<double>();
  if (link_rate > 0) machine.link_rate = kLinkEfficiency * link_rate;
  return machine;
}

py::tuple time_of_kernel(const py::handle& kernel, const py::handle& gpus) {
  const KernelTime time = kernel_time(model_kernel_of(kernel), machine_of_gpus(gpus));
  return py::make_tuple(time.seconds, time.lockstep_seconds, time.block_seconds, time.link_seconds);
}

// Compiles the plan as the runtime does.
py::tuple kernel_of_built_in(const std::string& algorithm, int collective, int ranks, size_t count, size_t element,
                             const py::handle& gpus) {
  if (collective < 0 || collective >= kCollectives || ranks < 1 || ranks > 128 || element < 1 || element > 8 ||
      count > size_t{1} << 40) {
    throw py::value_error("the model takes a collective of 1 to 128 ranks, and up to 2^40 elements of 1 to 8 bytes");
  }
  Topology topology = single_host(ranks);
  topology.gpu = gpu_profile_of(gpus);
  const Algorithm built = take(build(algorithm, static_cast<Collective>(collective), topology, 0));
  const Plan plan = take(compile(built, topology, kSlicedPlans));
  const LaunchLimits limits{.slices = static_cast<uint32_t>(topology.gpu.max_blocks)};
  const PlanKernelModel model = take(model_of_plan(plan, count, element, limits, machine_of_gpus(gpus)));
  return py::make_tuple(tuple_of_kernel(model.kernel), model.busiest_over_mean);
}

}  // namespace

GpuProfile gpu_profile_of(const py::handle& gpus) {
  if (gpus.is_none()) return {};
  GpuProfile gpu{.present = true};
  double link_rate = 0;
  unpack_tuple(gpus, gpu.sm, gpu.nvlink, gpu.max_blocks, link_rate);
  if (gpu.max_blocks < 1 || gpu.max_blocks > kMaxGpuBlocks) {
    throw py::value_error("a kernel has 1 to 32 thread blocks, not " + std::to_string(gpu.max_blocks));
  }
  return gpu;
}

void bind_gpu_model(py::module_& module) {
  module.def("gpu_kernel_time", &time_of_kernel);
  module.def("has_nvlink", &has_nvlink);
  module.def("gpu_plan_model", &kernel_of_built_in);
}

}  // namespace theseus::bindings
