// The time of a collective kernel, ours or another library's, from its structure.
//
// By Little's law, a TB loads no faster than its bytes in flight divided by the latency of a load. Stores do not wait,
// so they overlap with loads and only their rate counts. The time to issue instructions and pass barriers is left out.
#pragma once

#include <vector>

#include "select/cost/machine.h"

namespace theseus {

// What the machine code of one protocol does. Loads are counted where each needs the result of the one before.
struct KernelCode {
  bool ll = false;          // each 16 bytes on a link hold 8 of data and their flags
  int threads = 512;        // of a TB
  int unroll = 1;           // loads that a thread has in flight from one source: 16 bytes of data each, 8 in LL
  int sources_at_once = 1;  // sources of a move whose loads are in flight together
  int moves_at_once = 1;    // moves of a step that different warps run, if they are short enough to leave threads idle
  int entry_loads = 0;      // before the first step
  int step_loads = 0;       // in each step before its moves, the poll of the flags among them
  int move_loads = 0;       // in each move before its data
  int send_fences = 0;      // system fences in a step that sends
  int receive_fences = 0;   // in one that does not
};

// Combines its sources, and writes the result to all its destinations.
struct ModelMove {
  double bytes = 0;      // of each source and destination, for one TB
  int buffers = 0;       // sources in this GPU's buffers
  int slots = 0;         // sources that peers have sent
  int peer_buffers = 0;  // sources that are read from a peer's memory
  int copies = 0;        // destinations on this GPU
  int sends = 0;         // destinations on peers
  double times = 1;      // equal moves in the step
};

struct ModelStep {
  std::vector<ModelMove> moves;
  bool awaits = false;  // needs what peers send in the step before it
  double times = 1;     // equal steps in a row
  bool remote = false;  // what it awaits comes from another host
};

struct ModelKernel {
  KernelCode code;
  std::vector<ModelStep> steps;  // of the slowest TB, for one micro-batch
  double blocks = 1;             // TBs of a rank
  double batches = 1;            // micro-batches, at least 1; the last may be a fraction
  double relays = 0;             // hops on the longest path that are no step of this TB, as in a chain
  // Data of one micro-batch over all TBs: what the busiest GPU sends or receives, and what goes from one half of the
  // ranks to the other.
  double link_bytes = 0;
  double crossing_bytes = 0;
  bool in_graph = false;
  // Of one micro-batch between hosts: what the busiest NIC sends or receives, divided by the fraction of its speed that
  // it has left, and the messages of the busiest proxy in both directions.
  double nic_bytes = 0;
  double proxy_messages = 0;
  double remote_relays = 0;  // those of `relays` that go to another host
};

struct KernelTime {
  // The TBs start together, so they compete for the links in the same steps of the first micro-batch. Then they drift
  // apart, and a micro-batch takes as long as the slower of a TB and the links.
  double seconds = 0;
  // If they never drift apart, so that the links idle while the TBs wait, fence or copy.
  double lockstep_seconds = 0;
  // What one micro-batch takes of a TB that has the links to itself, and of the links: NVLink, the NICs or the
  // proxy, whichever is slowest.
  double block_seconds = 0;
  double link_seconds = 0;
};

KernelTime kernel_time(const ModelKernel& kernel, const GpuMachine& machine);

}  // namespace theseus
