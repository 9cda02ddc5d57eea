// The cost model for GPUs. The tuples are the named ones of theseus_py/gpu_model.py.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <numeric>

#include "bindings/errors.h"
#include "bindings/module.h"
#include "compiler/sliced.h"
#include "engines/cuda/execution/cuda_geometry.h"
#include "engines/plans/plan_store.h"
#include "ranks/links.h"
#include "schedule/places.h"
#include "select/cost/choose.h"
#include "select/cost/plan_kernel.h"
#include "transport/gpu/proxy_end.h"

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
  unpack_tuple(tuple, code, steps, k.blocks, k.batches, k.relays, k.link_bytes, k.crossing_bytes, k.in_graph,
               k.nic_bytes, k.proxy_messages, k.remote_relays);
  k.code = kernel_code_of(code);
  for (const py::handle given : steps) {
    ModelStep& step = k.steps.emplace_back();
    py::object moves;
    unpack_tuple(given, moves, step.awaits, step.times, step.remote);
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
    steps.append(py::make_tuple(moves, step.awaits, step.times, step.remote));
  }
  const py::tuple code = py::make_tuple(c.ll, c.threads, c.unroll, c.sources_at_once, c.moves_at_once, c.entry_loads,
                                        c.step_loads, c.move_loads, c.send_fences, c.receive_fences);
  return py::make_tuple(code, steps, k.blocks, k.batches, k.relays, k.link_bytes, k.crossing_bytes, k.in_graph,
                        k.nic_bytes, k.proxy_messages, k.remote_relays);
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

// A request on hosts whose ranks have a NIC each, with the number of its rank as its id.
struct ModelledCall {
  ModelledCall(int collective, int ranks, int hosts, const py::handle& gpus)
      : collective(static_cast<Collective>(collective)) {
    constexpr uint64_t kGpuBytes = uint64_t{80} << 30;
    if (collective < 0 || collective >= kCollectives || hosts < 1 || ranks < 1 || ranks > 8192 || ranks % hosts != 0) {
      throw py::value_error("the model takes a collective of 1 to 8,192 ranks, equally many on each host");
    }
    topology = uniform_hosts(hosts, ranks / hosts, 1);
    topology.nics.resize(static_cast<size_t>(ranks));
    std::iota(topology.nics.begin(), topology.nics.end(), 0);
    topology.gpu = gpu_profile_of(gpus);
    if (hosts == 1) return;
    geometry = CudaGeometry::between_hosts(kGpuNetworkSlotBytes, static_cast<uint32_t>(default_slot_bytes(ranks)),
                                           topology.gpu.max_blocks);
    geometry.fit(static_cast<size_t>(ranks / hosts - 1), kGpuBytes);
  }

  LaunchLimits limits(const Plan& plan, size_t block_bytes) const {
    const BufferShape shape = buffer_shape(collective, plan.ranks, 0, 0);
    const bool small =
        runs_on_one_rail(summary_of(topology), block_bytes * std::max(shape.input_blocks, shape.output_blocks));
    return geometry.limits(slicing_of(plan.most_far_connections, geometry.slot_bytes, topology.gpu.max_blocks, small));
  }

  Collective collective;
  Topology topology;
  CudaGeometry geometry;
};

void check_size(size_t count, size_t element) {
  if (element < 1 || element > 8 || count > size_t{1} << 40)
    throw py::value_error("the model takes up to 2^40 elements of 1 to 8 bytes");
}

// Compiles the plan as the runtime does.
py::tuple kernel_of_built_in(const std::string& algorithm, int collective, int ranks, size_t count, size_t element,
                             const py::handle& gpus, int hosts, const std::map<NicId, int>& slow) {
  check_size(count, element);
  if (ranks > 128) throw py::value_error("the model takes a collective of 1 to 128 ranks");
  const ModelledCall call(collective, ranks, hosts, gpus);
  const Plan plan = take(compile_sliced(algorithm, call.collective, call.topology, 0, kAllRanks));
  const PlanKernelModel model = take(model_of_plan(plan, count, element, call.limits(plan, count * element),
                                                   {call.topology, machine_of_gpus(gpus), slow}));
  return py::make_tuple(tuple_of_kernel(model.kernel), model.busiest_over_mean, model.hops.all, model.hops.remote);
}

// The fields of gpu_model.Footprint.
py::tuple footprint_of_built_in(const std::string& algorithm, int collective, int ranks, size_t count, size_t element,
                                const py::handle& gpus, int hosts, int rank) {
  check_size(count, element);
  const ModelledCall call(collective, ranks, hosts, gpus);
  if (rank < 0 || rank >= ranks) throw py::value_error("there is no rank " + std::to_string(rank));
  const Plan plan = take(compile_sliced(algorithm, call.collective, call.topology, 0, rank));
  const RankPlan& part = plan.rank_plans.front();
  const FlatProgram program = flatten(plan, part, /*fused=*/true);
  const LaunchLimits limits = call.limits(plan, count * element);
  const LaunchShape shape = launch_shape(plan, count, element, limits);
  const device::Request request = shaped_request(plan, program, count, element, shape);
  const std::vector<int>& host = call.topology.host_of_rank;
  const auto is_far = [&](const Connection& each) { return host[each.peer] != host[rank]; };
  const size_t ends = limits.slices * static_cast<size_t>(std::ranges::count_if(part.connections, is_far));
  const size_t slots = ends * ProxyEnd::kSlots * limits.slot_bytes;
  const size_t on_gpu = slots + static_cast<size_t>(ranks / hosts - 1) * call.geometry.size_of(0).bytes +
                        program.scratch_chunks() * request.scratch_stride + program.image().size();
  const double chunk_bytes = static_cast<double>(std::max<size_t>(count, 1) * element) / plan.chunks_per_block;
  return py::make_tuple(shape.slices, first_slice_over_mean(shape, chunk_bytes), ends, on_gpu,
                        slots + ends * max_send_buffer(limits.slot_bytes));
}

// Those that `theseus check` measures.
std::map<std::string, double> model_constants(const py::handle& gpus) {
  const GpuMachine machine = gpu_machine(gpu_profile_of(gpus));
  return {{"round_trip", machine.round_trip},
          {"block_local_rate", machine.block_local_rate},
          {"block_peer_rate", machine.block_peer_rate},
          {"link_rate", machine.link_rate},
          {"bisection_rate", machine.bisection_rate},
          {"nic_rate", machine.nic_rate},
          {"host_copy_rate", 1 / kCosts.shm_byte},
          {"host_nic_rate", 1 / kCosts.net_byte},
          {"host_net_step", kCosts.net_step}};
}

}  // namespace

GpuProfile gpu_profile_of(const py::handle& gpus) {
  if (gpus.is_none()) return {};
  GpuProfile gpu{.present = true};
  double link_rate = 0, nic_rate = 0;
  unpack_tuple(gpus, gpu.sm, gpu.nvlink, gpu.max_blocks, link_rate, nic_rate);
  if (nic_rate > 0) gpu.nic_megabits = static_cast<uint32_t>(std::clamp(nic_rate * 8 / 1e6, 1.0, 1e9));
  if (gpu.max_blocks < 1 || gpu.max_blocks > kMaxGpuBlocks) {
    throw py::value_error("a kernel has 1 to 32 thread blocks, not " + std::to_string(gpu.max_blocks));
  }
  return gpu;
}

void bind_gpu_model(py::module_& module) {
  module.def("gpu_kernel_time", &time_of_kernel);
  module.def("model_constants", &model_constants);
  module.def("has_nvlink", &has_nvlink);
  module.def("gpu_plan_model", &kernel_of_built_in, py::arg("algorithm"), py::arg("collective"), py::arg("ranks"),
             py::arg("count"), py::arg("element"), py::arg("gpus"), py::arg("hosts") = 1,
             py::arg("slow") = std::map<NicId, int>());
  module.def("gpu_plan_footprint", &footprint_of_built_in);
}

}  // namespace theseus::bindings
