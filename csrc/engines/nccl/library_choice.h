// Under THESEUS_DEVICE=auto: which library runs a communicator's calls on GPU memory. The choice follows from the
// ranks' Peer records alone, so all ranks make the same one.
#pragma once

#include <span>
#include <string>

#include "drivers/cuda/api.h"
#include "ranks/team.h"

namespace theseus {

// "rank 3 on node7"
std::string rank_and_host(std::span<const Peer> peers, size_t rank);

// What this process can do on one of its GPUs. Loads the real NCCL, and nothing of this library's GPU path. The
// check's verdict is on a disk that may hang, so it is read only with `reads_verdict`, or if kernels may run from the
// start.
GpuOffer gpu_offer(const cuda::DeviceInfo& gpu, const CommSettings& settings, bool needed, bool reads_verdict);

struct LibraryChoice {
  GpuLibrary library = GpuLibrary::None;
  std::string why;  // with None: why neither library can run; empty for a program on host memory
};

// The setting that cannot do without this library's kernels, as a clause; empty: none.
std::string setting_that_needs_kernels(std::span<const Peer> peers);

// Unless a rank needs its GPU, ranks that share one are taken for a host program, since NCCL does not allow that.
// `need`: what cannot do without this library's kernels, as a clause; empty: nothing.
LibraryChoice choose_library(std::span<const Peer> peers, const std::string& need);

// Whether the ranks are on several hosts, and all want the real NCCL's network (THESEUS_NET).
bool all_want_real_network(std::span<const Peer> peers);

// One sentence: what runs, and why.
std::string describe(const LibraryChoice& choice, int nccl_version, bool tunes);

// Prints that sentence on rank 0, unless an earlier communicator of one of the processes has printed the same choice.
void announce(const LibraryChoice& choice, std::span<const Peer> peers, int rank, bool tunes);

// Whether a communicator of this process has chosen this library's kernels, or is about to.
bool process_has_kernels();
void expect_kernels();

}  // namespace theseus
