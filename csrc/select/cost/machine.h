// The constants of the cost model for GPUs. Each is a published figure or is marked as assumed; none is fitted to a
// kernel of this library. Times are seconds, and rates are bytes a second in one direction.
#pragma once

#include "schedule/topology.h"

namespace theseus {

struct GpuMachine {
  // An empty kernel on an H100, in a stream and in a graph (Spector et al., "Look Ma, No Bubbles!", 2025).
  double launch = 2.1e-6;
  double graph_launch = 1.3e-6;
  // One load on Hopper: 263 and 479 cycles at 1.755 GHz (Luo et al., arXiv 2402.13499).
  double l2_load = 0.15e-6;
  double hbm_load = 0.27e-6;
  // From a store until the peer can see it: NVLink's latency on H100 (Shah et al., arXiv 2504.09014, table 1).
  double flight = 0.822e-6;
  // Assumed: a system fence, like a load from a peer, waits for one round trip. Dropping such fences saved 0.7 to 1 us
  // on GB200 (meta-pytorch/torchcomms#3325), so this is on the slow side. It is the least certain constant.
  double round_trip = 2 * 0.822e-6;
  // Assumed: an SM moves 64 bytes a cycle from and to its own GPU's memory.
  double block_local_rate = 112e9;
  // What one TB stores to peers: NCCL's limit for a channel of Hopper (perChMaxTreeBws in its tuning.cc).
  double block_peer_rate = 38.7e9;
  // All links of one GPU: the nominal rate times kLinkEfficiency.
  double link_rate = 360e9;
  // Between the two halves of a host's GPUs; 0: a switch joins them without a limit.
  double bisection_rate = 0;
  // One NIC of 400 Gbit/s: the nominal rate times kNicEfficiency.
  double nic_rate = 49e9;
  // From a kernel's flag until the kernel on another host sees the message, through both proxies: NCCL's latency for a
  // hop of its Simple protocol over the network (hwLat in its tuning.cc).
  double net_step = 14e-6;
  // A proxy's time for a message that it sends or receives: NCCL's, on Intel's processors (getNetOverhead there).
  double proxy_message = 1e-6;
};

// The payload's share of a RoCE v2 packet of 4,096 bytes, with 82 bytes of headers, preamble and gap.
inline constexpr double kNicEfficiency = 0.98;

// What packets of 128 bytes, the largest that an SM makes, leave of a link's nominal rate (NVIDIA/nccl#1054).
inline constexpr double kLinkEfficiency = 0.8;

// The defaults, which are an H100's, with the rates of another generation, of PCIe or of other NICs.
// Emulated GPUs count as H100s.
GpuMachine gpu_machine(const GpuProfile& gpu);

}  // namespace theseus
