// A rank's report on one communicator, sent to the node's agent once a second for `theseus top`, `theseus status` and
// Prometheus: the state of its context, the selected schedules, the tuner's measurements, the time to execution, and
// the size of its resources.
//
// The request path writes only where it is slow anyway (selections, agreements, samples); the watch thread reads and
// sends. The report is dropped if no agent is connected or the agent does not read. The first one, and one with news of
// the tuner's trials, is sent sooner, because anytime synthesis waits for them.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "bootstrap/event_loop.h"
#include "hot_swap/adaptation.h"
#include "observe/selection_table.h"
#include "observe/tte_samples.h"
#include "select/tuning/study_summary.h"

namespace theseus {

// Everything of one report, as theseus_py/agent/ipc/reports.py reads it.
struct RankReportFacts {
  std::string communicator;  // its id
  std::string name;          // the user's name for it; may be empty
  int rank = 0;
  int ranks = 0;
  ContextState context;
  uint64_t resource_bytes = 0;
  uint64_t resource_nodes = 0;
  TteQuantiles tte;
  std::vector<SelectionRow> selections;
  int rails = 0;
  std::vector<int> host_of_rank;  // only from the first rank of a host, and not for very many ranks
  std::vector<StudySummary> studies;
};
std::string encode(const RankReportFacts& facts);
// Reports that this rank has left the communicator.
std::string encode_end(const RankReportFacts& facts);

class RankReport {
 public:
  // Null if the watch thread cannot be started.
  static std::shared_ptr<RankReport> start(const CommId& communicator, const std::string& name, int rank,
                                           const Topology& topology, std::weak_ptr<const Adaptation> adaptation);
  // Sends the end report, and nothing after it.
  void stop();

  // --- Under the communicator's lock.
  TteSamples& samples() { return samples_; }
  SelectionTable& selections() { return selections_; }
  void set_studies(std::vector<StudySummary> studies);
  void resources(uint64_t bytes, uint64_t nodes) {
    resource_bytes_.store(bytes, std::memory_order_relaxed);
    resource_nodes_.store(nodes, std::memory_order_relaxed);
  }

 private:
  RankReport() = default;
  void tick();

  EventLoop* loop_ = nullptr;
  EventLoop::TimerId timer_ = 0;
  RankReportFacts fixed_;  // the constant fields
  std::weak_ptr<const Adaptation> adaptation_;
  TteSamples samples_;
  SelectionTable selections_;
  std::atomic<uint64_t> resource_bytes_{0};
  std::atomic<uint64_t> resource_nodes_{0};
  std::atomic<bool> has_news_{true};
  int ticks_ = 0;  // since the last report
  std::mutex studies_mutex_;
  std::vector<StudySummary> studies_;
  std::mutex mutex_;  // guards stopped_, so that no report follows the end
  bool stopped_ = false;
};

}  // namespace theseus
