// Everything that one communicator records about its calls: counters (always), the trace (THESEUS_TRACE), times to
// execution (on request), and the report to the node's agent. Used under the communicator's lock.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string_view>
#include <vector>

#include "hot_swap/rank_report.h"
#include "observe/counters.h"
#include "observe/trace.h"
#include "observe/tte.h"
#include "resource/tree.h"

namespace theseus {

// A call as counters and traces see it.
struct CallRecord {
  Collective collective;
  uint64_t bytes;  // of the larger one of the caller's buffers
  uint32_t id;     // 0 for sends and receives, which have none
  std::string schedule;
  bool timed = false;  // the tuner waits for its duration
};

class Telemetry {
 public:
  // Either may be null.
  void start(std::unique_ptr<Trace> trace, std::shared_ptr<RankReport> report);
  // Tells the agent that the communicator has ended.
  void stop();

  void count(Collective collective, uint64_t bytes) { counters_.count(collective, bytes); }
  void count_failure(Collective collective) { counters_.count_failure(collective); }

  bool tracing() const { return trace_ != nullptr; }
  // A call has ended that is timed, or any while tracing(). Both times are 0 if they could not be measured.
  void trace(const CallRecord& call, uint64_t begin_ns, uint64_t end_ns);
  using TimeListener = std::function<void(const CallRecord& call, uint64_t begin_ns, uint64_t end_ns)>;
  void on_timed(TimeListener listener) { on_timed_ = std::move(listener); }
  void trace_context_switch(uint64_t id, const ContextState& state);

  // --- Time to execution: from a call to its first instruction.
  // Records it for each of the next `capacity` calls; 0: stops recording.
  void record_tte(size_t capacity);
  std::vector<TteSample> recorded_tte() const;
  void begin_call() {
    if (tte_ == nullptr) [[likely]]
      return;
    timing_ = true;
    tte_->begin();
  }
  void note(TteEvent event) {
    if (tte_ != nullptr) tte_->note(event);
  }
  // The agent gets it for a sample of the requests. Begins the sample if request `id` is due, and returns the id of the
  // next request to be sampled.
  uint64_t sample(uint64_t id);
  void first_instruction(uint32_t id) {
    if (timing_) [[unlikely]]
      end_timing(id);
  }

  // --- For the agent's report.
  void report_selection(Collective collective, uint64_t bytes, const SelectionTable::Choice& choice, uint64_t id);
  void report_resources(const ResourceTree& tree);
  void report_studies(std::vector<StudySummary> studies);

 private:
  void end_timing(uint32_t id);

  std::unique_ptr<Trace> trace_;
  std::unique_ptr<TteRecorder> tte_;
  bool timing_ = false;  // `tte_` or `report_` waits for the first instruction
  std::shared_ptr<RankReport> report_;
  TimeListener on_timed_;
  RequestCounters counters_;
};

}  // namespace theseus
