#include "select/cost/machine.h"

namespace theseus {
namespace {

struct GpuGeneration {
  int since_sm;
  double nvlink;   // nominal, all links of a GPU
  double pcie;     // nominal, 16 lanes
  double channel;  // perChMaxTreeBws of NCCL's tuning.cc
};

constexpr GpuGeneration kGpuGenerations[] = {
    {100, 900e9, 63e9, 70e9},
    {90, 450e9, 63e9, 38.7e9},
    {80, 300e9, 31.5e9, 24e9},
    {0, 150e9, 15.75e9, 26.5e9},
};

// NCCL's tuning.cc has 1.0 us for an LL hop over PCIe, and 0.6 us over NVLink.
constexpr double kPcieExtraFlight = 0.4e-6;

}  // namespace

GpuMachine gpu_machine(const GpuProfile& gpu) {
  const GpuGeneration* generation = kGpuGenerations;
  while (generation->since_sm > (gpu.sm > 0 ? gpu.sm : 90)) ++generation;
  GpuMachine machine;
  machine.block_peer_rate = generation->channel;
  machine.link_rate = kLinkEfficiency * (gpu.nvlink ? generation->nvlink : generation->pcie);
  if (gpu.nic_megabits > 0) machine.nic_rate = kNicEfficiency * gpu.nic_megabits * 1e6 / 8;
  if (!gpu.nvlink) {
    machine.flight += kPcieExtraFlight;
    machine.round_trip = 2 * machine.flight;
    // Assumed: the halves hang on two switches or sockets, which one link joins.
    machine.bisection_rate = machine.link_rate;
  }
  return machine;
}

}  // namespace theseus
