#include "select/cost/kernel_time.h"

#include <algorithm>
#include <cmath>

namespace theseus {
namespace {

double wire_factor(const KernelCode& code) { return code.ll ? 2 : 1; }

// Seconds that a thread waits for one vector of each source. Sources in flight together cost the slowest of them.
double latency_of_sources(const ModelMove& move, const KernelCode& code, const GpuMachine& machine) {
  const auto groups = [&](int sources) { return std::ceil(sources / static_cast<double>(code.sources_at_once)); };
  const double far = groups(move.peer_buffers);
  const double up_to_hbm = groups(move.peer_buffers + move.buffers);
  const double all = groups(move.peer_buffers + move.buffers + move.slots);
  // LL slots stay in L2. The others of all links together are larger than it.
  const double slot = code.ll ? machine.l2_load : machine.hbm_load;
  return far * machine.round_trip + (up_to_hbm - far) * machine.hbm_load + (all - up_to_hbm) * slot;
}

// `peer_rate`: the bytes a second that this TB gets of the links.
double step_seconds(const ModelStep& step, const KernelCode& code, const GpuMachine& machine, double peer_rate) {
  const double in_flight = static_cast<double>(code.threads) * code.unroll * (code.ll ? 8 : 16);
  const double wire = wire_factor(code);
  double first = 0, loads = 0, stores = 0;
  bool sends = false;
  for (const ModelMove& move : step.moves) {
    const double round = latency_of_sources(move, code, machine);
    const double together =
        std::clamp(std::floor(in_flight / std::max(move.bytes, 1.0)), 1.0, 1.0 * code.moves_at_once);
    const double waiting = std::ceil(move.times / together) *
                           (std::ceil(move.bytes / in_flight) * round + code.move_loads * machine.l2_load);
    const double bytes = move.times * move.bytes;
    loads += std::max(waiting, bytes * ((move.buffers + wire * move.slots) / machine.block_local_rate +
                                        move.peer_buffers / peer_rate));
    stores += bytes * (move.copies / machine.block_local_rate + wire * move.sends / peer_rate);
    if (first == 0) first = round;
    sends = sends || move.sends > 0;
  }
  const int fences = sends ? code.send_fences : code.receive_fences;
  // No store leaves before the first load has returned.
  return (!step.awaits  ? 0
          : step.remote ? machine.net_step
                        : machine.flight) +
         code.step_loads * machine.l2_load + std::max(loads, first + stores) + fences * machine.round_trip;
}

double batch_seconds(const ModelKernel& kernel, const GpuMachine& machine, double peer_rate) {
  double seconds = 0;
  for (const ModelStep& step : kernel.steps) {
    seconds += step.times * step_seconds(step, kernel.code, machine, peer_rate);
  }
  return seconds;
}

double peer_bytes_of_block(const ModelKernel& kernel) {
  double bytes = 0;
  for (const ModelStep& step : kernel.steps) {
    for (const ModelMove& move : step.moves) {
      bytes += step.times * move.times * move.bytes * (wire_factor(kernel.code) * move.sends + move.peer_buffers);
    }
  }
  return bytes;
}

}  // namespace

KernelTime kernel_time(const ModelKernel& kernel, const GpuMachine& machine) {
  KernelTime time;
  const double wire = wire_factor(kernel.code);
  time.link_seconds = wire * kernel.link_bytes / machine.link_rate;
  if (machine.bisection_rate > 0) {
    time.link_seconds = std::max(time.link_seconds, wire * kernel.crossing_bytes / machine.bisection_rate);
  }
  time.link_seconds = std::max(
      {time.link_seconds, wire * kernel.nic_bytes / machine.nic_rate, kernel.proxy_messages * machine.proxy_message});
  time.block_seconds = batch_seconds(kernel, machine, machine.block_peer_rate);

  double shared_rate = machine.block_peer_rate;
  if (const double bytes = peer_bytes_of_block(kernel); bytes > 0 && time.link_seconds > 0) {
    shared_rate = std::min(shared_rate, bytes / time.link_seconds);
  }
  const double lockstep = std::max(batch_seconds(kernel, machine, shared_rate), time.link_seconds);

  double steps = 0;
  for (const ModelStep& step : kernel.steps) steps += step.times;
  const double start = (kernel.in_graph ? machine.graph_launch : machine.launch) +
                       kernel.code.entry_loads * machine.hbm_load +
                       kernel.relays * (machine.flight + lockstep / std::max(steps, 1.0)) +
                       kernel.remote_relays * (machine.net_step - machine.flight);
  time.seconds = start + lockstep + (kernel.batches - 1) * std::max(time.block_seconds, time.link_seconds);
  time.lockstep_seconds = start + kernel.batches * lockstep;
  return time;
}

}  // namespace theseus
