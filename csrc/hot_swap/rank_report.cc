#include "hot_swap/rank_report.h"

#include <algorithm>

#include "base/wire.h"
#include "bootstrap/agent/agent_client.h"
#include "bootstrap/process_server.h"
#include "hot_swap/job_log.h"

namespace theseus {
namespace {

constexpr uint32_t kVersion = 2;
constexpr uint32_t kNow = 0;
constexpr uint32_t kEnd = 1;
constexpr double kNewsSeconds = 0.1;
constexpr int kTicksBetweenReports = 10;
constexpr size_t kLongestText = 128;
// These keep a report within the agent's limit.
constexpr size_t kMostPlacedRanks = 1024;
constexpr size_t kMostReportedEntrants = 1024;

WireWriter head(const RankReportFacts& facts, uint32_t what) {
  WireWriter out;
  out.number(kVersion).number(what).text(facts.communicator);
  out.number(static_cast<uint32_t>(facts.rank)).number(static_cast<uint32_t>(facts.ranks));
  return out;
}

std::string_view shortened(const std::string& text) { return std::string_view(text).substr(0, kLongestText); }

// Empty unless `rank` is the first of its host.
std::vector<int> placement_to_report(const Topology& topology, int rank) {
  const std::vector<int>& hosts = topology.host_of_rank;
  const bool is_first = std::ranges::find(hosts, hosts[static_cast<size_t>(rank)]) - hosts.begin() == rank;
  return is_first && hosts.size() <= kMostPlacedRanks ? hosts : std::vector<int>{};
}

void write_study(WireWriter& out, const StudySummary& study) {
  out.text(name_of(study.collective)).number(study.bytes).number(study.trials).number(uint32_t{study.settled});
  out.text(shortened(label_of(study.entrants[study.running].variant)));
  out.number(static_cast<uint32_t>(study.entrants.size()));
  for (const Entrant& entrant : study.entrants) {
    out.text(shortened(label_of(entrant.variant))).number(static_cast<uint32_t>(entrant.standing));
    out.number(static_cast<uint64_t>(entrant.variant.published ? 0 : entrant.predicted * 1e9));
    out.number(static_cast<uint64_t>(entrant.measured * 1e9));
  }
}

}  // namespace

std::string encode(const RankReportFacts& facts) {
  WireWriter out = head(facts, kNow);
  out.text(shortened(facts.name));
  const ContextState& context = facts.context;
  out.number(context.epoch).number(context.installed).number(context.read).number(context.agreements);
  out.number(context.next_k).number(static_cast<uint32_t>(context.held_back_by));
  out.number(facts.resource_bytes).number(facts.resource_nodes);
  out.number(facts.tte.samples).number(facts.tte.p50_ns).number(facts.tte.p99_ns);
  out.number(static_cast<uint32_t>(facts.selections.size()));
  for (const SelectionRow& row : facts.selections) {
    out.text(name_of(row.collective)).number(row.size_class).number(static_cast<uint32_t>(row.origin));
    out.number(uint32_t{row.may_share}).number(row.since).text(shortened(row.schedule));
  }
  out.number(static_cast<uint32_t>(facts.rails)).number(static_cast<uint32_t>(facts.host_of_rank.size()));
  for (const int host : facts.host_of_rank) out.number(static_cast<uint32_t>(host));
  out.number(static_cast<uint32_t>(facts.studies.size()));
  for (const StudySummary& study : facts.studies) write_study(out, study);
  return out.take();
}

std::string encode_end(const RankReportFacts& facts) { return head(facts, kEnd).take(); }

std::shared_ptr<RankReport> RankReport::start(const CommId& communicator, const std::string& name, int rank,
                                              const Topology& topology, std::weak_ptr<const Adaptation> adaptation) {
  Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return nullptr;
  std::shared_ptr<RankReport> own(new RankReport);
  own->loop_ = &(*server)->loop();
  own->fixed_.communicator = communicator.to_string();
  own->fixed_.name = name;
  own->fixed_.rank = rank;
  own->fixed_.ranks = static_cast<int>(topology.host_of_rank.size());
  own->fixed_.rails = topology.rails;
  own->fixed_.host_of_rank = placement_to_report(topology, rank);
  own->adaptation_ = std::move(adaptation);
  own->timer_ = own->loop_->add_timer(kNewsSeconds, [weak = std::weak_ptr(own)] {
    if (const auto report = weak.lock()) report->tick();
  });
  return own;
}

void RankReport::stop() {
  loop_->remove_timer(timer_);
  const std::lock_guard lock(mutex_);
  if (stopped_) return;
  stopped_ = true;
  AgentClient::instance().report(encode_end(fixed_));
}

// Where there are too many, those of the largest requests are kept.
void RankReport::set_studies(std::vector<StudySummary> studies) {
  std::ranges::sort(studies, std::ranges::greater(), &StudySummary::bytes);
  size_t entrants = 0;
  std::erase_if(studies,
                [&](const StudySummary& study) { return (entrants += study.entrants.size()) > kMostReportedEntrants; });
  const std::lock_guard lock(studies_mutex_);
  const auto progress = [](const StudySummary& study) { return std::pair(study.trials, study.settled); };
  if (!std::ranges::equal(studies, studies_, {}, progress, progress)) has_news_ = true;
  studies_ = std::move(studies);
}

void RankReport::tick() {
  if (ticks_ < kTicksBetweenReports) ++ticks_;
  if (ticks_ < kTicksBetweenReports && !has_news_) return;
  const std::shared_ptr<const Adaptation> adaptation = adaptation_.lock();
  if (adaptation == nullptr || !AgentClient::instance().connected()) return;
  ticks_ = 0;
  has_news_ = false;
  RankReportFacts facts = fixed_;
  facts.context = adaptation->state();
  facts.context.read =
      std::max(facts.context.read, JobLog::instance().progress().position);  // agreements read it less often
  facts.resource_bytes = resource_bytes_.load(std::memory_order_relaxed);
  facts.resource_nodes = resource_nodes_.load(std::memory_order_relaxed);
  facts.tte = samples_.quantiles();
  facts.selections = selections_.rows();
  {
    const std::lock_guard lock(studies_mutex_);
    facts.studies = studies_;
  }
  const std::lock_guard lock(mutex_);
  if (!stopped_) AgentClient::instance().report(encode(facts));
}

}  // namespace theseus
