// The ranks of a communicator and this rank's connections to them, for one kind of memory. Filled while its engine
// starts, constant after.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "base/env.h"
#include "base/ids.h"
#include "ranks/agreed_settings.h"
#include "ranks/links.h"
#include "schedule/topology.h"
#include "transport/peer.h"

namespace theseus {

// Under THESEUS_DEVICE=auto: what runs the calls on GPU memory (engines/nccl/library_choice.h).
enum class GpuLibrary : uint8_t { None, Nccl, Ours, Both };
inline bool has_nccl(GpuLibrary library) { return library == GpuLibrary::Nccl || library == GpuLibrary::Both; }
inline bool has_kernels(GpuLibrary library) { return library == GpuLibrary::Ours || library == GpuLibrary::Both; }

struct Team {
  int rank = 0;
  int ranks = 1;
  CommId id;                // the same on all ranks
  std::vector<Peer> peers;  // by rank; empty with one rank
  Topology topology;
  CommSettings settings;  // this rank's
  AgreedSettings agreed;
  bool links_jobs = false;  // see hot_swap/job_name.h
  GpuLibrary library = GpuLibrary::None;
  std::string library_reason;         // continues "because"
  Status gpu_failure;                 // why there is none although the ranks have GPUs in use
  bool tunes = false;                 // THESEUS_TUNE
  bool is_replaceable = false;        // it has a CommConfig::lineage
  std::unique_ptr<Links> links;       // null with one rank
  std::unique_ptr<Links> side_links;  // null unless CommConfig::side_links

  bool on_one_host() const { return links != nullptr && links->local_ranks() == ranks; }
  bool uses_network() const { return links != nullptr && links->uses_network(); }
};

}  // namespace theseus
