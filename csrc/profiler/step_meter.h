// Counts the flows of transports whose sends complete when the peer has the data: InfiniBand, RoCE, EFA.
//
// Samples of NCCL's steps tell how fast each peer's data moves while it is on the network. The NICs' counters tell
// which NICs are in use and how much they carry, also between the samples. NCCL's events name no NIC, so the meter
// follows NCCL's rules: a proxy sends through the NICs nearest to its GPU, to the peer's NIC of the same name. For the
// watch thread.
#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "profiler/nic_counters.h"
#include "ranks/known_hosts.h"
#include "transport/rail/flow_counters.h"

namespace theseus::profiler {

// The steps to one host that were sampled in a period.
struct StepTotals {
  uint64_t bytes = 0;
  uint64_t busy_ns = 0;
};
using StepSample = std::map<const KnownHost*, StepTotals>;

class StepMeter {
 public:
  // `interfaces`: NICs without RDMA count too.
  StepMeter(std::filesystem::path sysfs, bool interfaces);

  // Chooses among the NICs that have carried traffic so far. `gpu`: the PCI address of this process's; may be empty.
  void choose_nics(const std::string& gpu);
  bool has_candidates() const { return !nics_.empty(); }
  bool has_nics() const { return !chosen_.empty(); }
  // Counts the period since the last call, which is taken to be like the last sample if its own is too small.
  void count(uint64_t now, StepSample sample);
  // Skips what the NICs carry in that period.
  void pause() { counted_at_ = 0; }
  // Bytes that the chosen NICs have sent so far.
  uint64_t moved() const { return moved_; }

 private:
  struct Nic {
    CountedNic counted;
    uint64_t sent_at_choice = 0;
    bool in_use = false;
    int rail = -1;
    uint64_t sent = 0;
    std::map<const KnownHost*, FlowCounters*> flows = {};
  };
  static FlowCounters& flow_of(Nic& nic, const KnownHost& host);

  const std::filesystem::path sysfs_;
  std::vector<Nic> nics_;
  std::vector<Nic*> chosen_;
  StepSample sample_;
  uint64_t sampled_at_ = 0;
  uint64_t counted_at_ = 0;
  uint64_t moved_ = 0;
};

}  // namespace theseus::profiler
