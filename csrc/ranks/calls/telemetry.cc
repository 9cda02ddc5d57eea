#include "ranks/calls/telemetry.h"

#include "base/clock.h"

namespace theseus {

void Telemetry::start(std::unique_ptr<Trace> trace, std::shared_ptr<RankReport> report) {
  trace_ = std::move(trace);
  report_ = std::move(report);
}

void Telemetry::stop() {
  if (report_ != nullptr) report_->stop();
}

void Telemetry::trace(const CallRecord& call, uint64_t begin_ns, uint64_t end_ns) {
  if (call.timed && on_timed_) on_timed_(call, begin_ns, end_ns);
  if (trace_ != nullptr && end_ns != 0)
    trace_->request(begin_ns, end_ns, call.collective, call.bytes, call.id, call.schedule);
}

void Telemetry::trace_context_switch(uint64_t id, const ContextState& state) {
  trace_->context_switch(now_ns(), id, state.installed, state.epoch);
}

void Telemetry::record_tte(size_t capacity) {
  tte_ = capacity == 0 ? nullptr : std::make_unique<TteRecorder>(capacity);
}

std::vector<TteSample> Telemetry::recorded_tte() const {
  return tte_ == nullptr ? std::vector<TteSample>{} : tte_->samples();
}

uint64_t Telemetry::sample(uint64_t id) {
  if (report_ == nullptr) return UINT64_MAX;
  if (id >= report_->samples().next()) {
    report_->samples().begin(id, now_ns());
    timing_ = true;
  }
  return report_->samples().next();
}

void Telemetry::end_timing(uint32_t id) {
  if (report_ != nullptr) report_->samples().end(id, now_ns());
  if (tte_ != nullptr) tte_->end();
  timing_ = false;
}

void Telemetry::report_selection(Collective collective, uint64_t bytes, const SelectionTable::Choice& choice,
                                 uint64_t id) {
  if (report_ != nullptr) report_->selections().note(collective, bytes, choice, id);
}

void Telemetry::report_studies(std::vector<StudySummary> studies) {
  if (report_ != nullptr) report_->set_studies(std::move(studies));
}

void Telemetry::report_resources(const ResourceTree& tree) {
  if (report_ == nullptr) return;
  const TreeStatistics statistics = tree.statistics();
  size_t nodes = statistics.retired;
  for (const LayerStatistics& layer : statistics.layers) nodes += layer.vertices;
  report_->resources(statistics.bytes, nodes);
}

}  // namespace theseus
