#include "hot_swap/schedules.h"

#include <algorithm>
#include <string_view>
#include <utility>

#include "base/log.h"
#include "base/notice.h"
#include "compiler/algorithms/registry.h"
#include "compiler/lowering/lower.h"
#include "compiler/sliced.h"
#include "hot_swap/outside_plan.h"
#include "hot_swap/worker.h"
#include "select/expression/expression.h"
#include "select/tuning/variant.h"

namespace theseus {
namespace {

// The healer names its schedules heal.<health map>.<collective>.<least bytes>. Only those of one health map are usable
// at a time, so those that differ only in the map take each other's place.
std::string slot_of(const std::string& name) {
  const size_t map_end = name.starts_with(kHealerPrefix) ? name.find('.', kHealerPrefix.size()) : std::string::npos;
  return map_end == std::string::npos ? "" : name.substr(map_end);
}

std::string algorithm_of(const ScheduleDefinition& definition, const Topology& topology) {
  const bool heals_gpus = topology.gpu.present && !slot_of(definition.name).empty();
  return heals_gpus ? healing_on_gpus(definition.algorithm, definition.collective, topology) : definition.algorithm;
}

bool is_made_from(const LoadedSchedule& loaded, const ScheduleDefinition& definition, const Topology& topology) {
  return loaded.name == definition.name && loaded.collective == definition.collective &&
         loaded.defined_root == definition.root && loaded.algorithm == algorithm_of(definition, topology) &&
         loaded.plan_hash == definition.plan_hash;
}

}  // namespace

Result<Plan> compile_schedule(const LoadedSchedule& schedule, const Topology& topology, int root, int rank) {
  if (topology.gpu.present) return compile_sliced(schedule.algorithm, schedule.collective, topology, root, rank);
  Result<Algorithm> algorithm = build(schedule.algorithm, schedule.collective, topology, root, rank);
  if (!algorithm.ok()) return algorithm.status();
  return lower(*algorithm, topology, rank);
}

Schedules::Schedules(int rank, Topology topology, int slots, PlanCheck fits)
    : rank_(rank), topology_(std::move(topology)), slots_(slots), fits_(std::move(fits)) {}

void Schedules::learn() {
  {
    const std::lock_guard lock(mutex_);
    if (learning_) return;
    learning_ = true;
  }
  // There may be many schedules, and the communicator may end before the last is prepared.
  Worker::preparer().post([weak = weak_from_this()] {
    Due due;
    if (const auto self = weak.lock()) due = self->take_due();
    for (const Schedule& schedule : due.schedules) {
      const auto self = weak.lock();
      if (self == nullptr) return;
      self->make_ready(due.segment, schedule);
    }
  });
}

JobLog::Progress Schedules::follow_log() {
  JobLog& log = JobLog::instance();
  if (const JobLog::Progress progress = log.progress(); progress.segment == segment_) return progress;
  const JobLog::NewSchedules all = log.schedules_from(segment_, 0);
  std::map<std::string, std::shared_ptr<const LoadedSchedule>> by_name;
  for (auto& [id, schedule] : std::exchange(loaded_, {})) by_name[schedule->name] = schedule;
  segment_ = all.progress.segment;
  known_ = 0;
  loaded_set_ = {};
  awaited_.clear();
  refusals_.clear();
  for (const Schedule& schedule : all.schedules) {
    const auto old = by_name.find(schedule.definition.name);
    if (old == by_name.end() || !is_made_from(*old->second, schedule.definition, topology_)) continue;
    loaded_.emplace(schedule.id, old->second);
    loaded_set_.set(schedule.id);
    log.note_verdict(segment_, schedule.id, static_cast<int>(topology_.host_of_rank.size()), "");
  }
  return all.progress;
}

Schedules::Due Schedules::take_due() {
  const std::lock_guard lock(mutex_);
  learning_ = false;  // a later learn() starts another round
  follow_log();
  JobLog::NewSchedules found = JobLog::instance().schedules_from(segment_, known_);
  if (found.progress.segment != segment_) return {};  // that change starts another round
  known_ = found.next;
  std::erase_if(found.schedules, [this](const Schedule& schedule) { return loaded_.contains(schedule.id); });
  for (auto& [id, schedule] : awaited_) found.schedules.push_back(std::move(schedule));
  awaited_.clear();
  return {segment_, std::move(found.schedules)};
}

void Schedules::learn_awaited() {
  {
    const std::lock_guard lock(mutex_);
    if (awaited_.empty()) return;
  }
  learn();
}

void Schedules::make_ready(const LogSegment& segment, const Schedule& schedule) {
  // Each health map has schedules for other communicators, and compiling them would delay the switch. A plan from
  // outside is always checked, since its publisher waits for the verdict.
  const TopologySummary shape = summary_of(topology_);
  const ScheduleDefinition& definition = schedule.definition;
  const bool misfits = shape.cabled && !slot_of(definition.name).empty();  // the healer assumes a switch
  if (!definition.algorithm.empty() &&
      (misfits || never_holds(definition.usable, shape.ranks, shape.hosts, shape.rails))) {
    return JobLog::instance().note_verdict(segment, schedule.id, shape.ranks, "");
  }
  Result<LoadedSchedule> made = make(schedule);
  if (made.ok() || made.status().code() != Code::SystemError) {
    JobLog::instance().note_verdict(segment, schedule.id, shape.ranks, made.ok() ? "" : made.status().message());
  }
  const std::lock_guard lock(mutex_);
  if (segment != segment_) return;  // it is due again under its new id
  if (made.ok()) {
    if (!made->heals()) has_published_ = true;
    loaded_.emplace(schedule.id, std::make_shared<const LoadedSchedule>(std::move(*made)));
    loaded_set_.set(schedule.id);
  } else if (made.status().code() == Code::SystemError) {
    awaited_.emplace(schedule.id, schedule);
  } else {
    refusals_[schedule.id] = made.status().message();
    THESEUS_INFO(kLogTuning, "schedule '%s' is not for this communicator: %s", schedule.definition.name.c_str(),
                 made.status().message().c_str());
  }
}

// SystemError: the plan has not arrived; retry later.
Result<LoadedSchedule> Schedules::make(const Schedule& schedule) const {
  const ScheduleDefinition& definition = schedule.definition;
  LoadedSchedule loaded;
  loaded.plan_hash = definition.plan_hash;
  loaded.defined_root = definition.root;
  loaded.name = definition.name;
  loaded.algorithm = algorithm_of(definition, topology_);
  loaded.slot = slot_of(definition.name);
  loaded.collective = definition.collective;
  loaded.root = definition.root;
  if (definition.collective == Collective::AllToAllV) return loaded;  // it is planned at each call
  if (definition.algorithm.empty()) {
    THESEUS_TRY(take_plan(schedule, loaded));
  } else {
    Result<Plan> plan = compile_schedule(loaded, topology_, std::max(definition.root, 0), rank_);
    if (!plan.ok()) return plan.status();
    loaded.plan = std::move(*plan);
  }
  // The ranks install only what all of them offer, so one refusal sets the schedule aside on all.
  const Status fits = fits_ == nullptr ? Status() : fits_(loaded.plan);
  if (fits.ok()) return loaded;
  if (loaded.heals()) {
    static std::once_flag warned;
    std::call_once(warned, warn_user,
                   "Theseus's kernels cannot run the healing schedule '" + loaded.name + "': " + fits.message());
  }
  return fits;
}

Status Schedules::take_plan(const Schedule& schedule, LoadedSchedule& loaded) const {
  const ScheduleDefinition& definition = schedule.definition;
  Result<std::string> body = JobLog::instance().plan_body(definition.plan_hash, definition.plan_bytes);
  if (!body.ok()) return body.status();
  Result<Plan> plan = parse_plan_of_rank(*body, rank_);
  if (!plan.ok()) return plan.status();
  const int ranks = static_cast<int>(topology_.host_of_rank.size());
  if (plan->ranks != ranks || plan->rank_plans.size() != 1) {
    return Status::argument("its plan is for " + std::to_string(plan->ranks) + " ranks, not " + std::to_string(ranks));
  }
  if (plan->collective != definition.collective) return Status::argument("its plan is for another collective");
  Result<PlanProperties> properties = prove(*body, slots_, topology_);
  if (!properties.ok()) return properties.status();
  // A schedule that a policy may select must run both in place and out of place, since no rank knows another's buffers.
  const bool has_in_place = plan->collective != Collective::AllToAll;
  if (!properties->out_of_place || (has_in_place && !properties->in_place)) {
    return Status::argument("its plan must be correct both in place and out of place");
  }
  THESEUS_TRY(place_connections(plan->rank_plans.front(), topology_));
  loaded.root = plan->root;
  loaded.scales = properties->scales;
  loaded.any_count = properties->any_count;
  loaded.plan = std::move(*plan);
  return {};
}

Schedules::Held Schedules::held() {
  const std::lock_guard lock(mutex_);
  const JobLog::Progress progress = follow_log();
  return {progress, loaded_set_};
}

std::optional<LoadedSchedules> Schedules::pin(const Snapshot& snapshot) const {
  const std::lock_guard lock(mutex_);
  if (snapshot.segment() != segment_) return std::nullopt;
  LoadedSchedules pinned;
  for (const Schedule& schedule : snapshot.schedules) {
    const auto found = loaded_.find(schedule.id);
    if (found == loaded_.end()) return std::nullopt;
    pinned.insert(*found);
  }
  return pinned;
}

std::vector<std::pair<std::string, std::string>> Schedules::refused(Collective collective) const {
  const std::lock_guard lock(mutex_);
  std::vector<std::pair<std::string, std::string>> found;
  if (refusals_.empty()) return found;
  const JobLog::NewSchedules all = JobLog::instance().schedules_from(segment_, refusals_.begin()->first);
  if (all.progress.segment != segment_) return found;
  for (const Schedule& schedule : all.schedules) {
    if (schedule.definition.collective != collective || !refusals_.contains(schedule.id)) continue;
    found.emplace_back(schedule.definition.name, refusals_.at(schedule.id));
  }
  return found;
}

void Schedules::drop(const LogSegment& segment, uint32_t id) {
  const std::lock_guard lock(mutex_);
  if (segment != segment_) return;
  loaded_.erase(id);
  loaded_set_.set(id, false);
  awaited_.erase(id);
  has_published_ = std::ranges::any_of(loaded_, [](const auto& each) { return !each.second->heals(); });
}

}  // namespace theseus
