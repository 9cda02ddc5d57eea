#include "engines/plans/plan_tuner.h"

#include <algorithm>
#include <bit>
#include <set>

#include "base/log.h"
#include "context/digest.h"

namespace theseus {
namespace {

// A trial of an algorithm that the model predicts to be slower than this would cost more than it is likely to find.
constexpr double kLargestPredictedLoss = 4;
// The first round is filled to this many entrants with variants of the default.
constexpr size_t kFirstRound = 9;
// All thread blocks of a request must fit on the GPU at once, or it fails. Counting them takes the whole algorithm.
constexpr size_t kMostTrialBlocks = 64;
constexpr int kMostRanksForGpuTrials = 128;
constexpr size_t kMostCachedOptions = 1024;

Variant published_variant(const LoadedSchedule& schedule) {
  const uint64_t content = Digest().add(schedule.plan_hash).add(std::string_view(schedule.algorithm)).value();
  return {.name = schedule.name, .published = true, .content = content};
}

// Predicted seconds; nothing where the algorithm is not usable.
std::optional<double> prediction_for(const Choice& choice, const std::string& algorithm) {
  const auto found = std::ranges::find(choice.candidates, algorithm, &Candidate::algorithm);
  return found != choice.candidates.end() && found->usable ? std::optional(found->score) : std::nullopt;
}

}  // namespace

PlanTuner::PlanTuner(const Team& team, const Forced& forced, Lowering lowering, Adaptation& adaptation,
                     Telemetry& telemetry, std::unique_ptr<TuningStore> store)
    : team_(team),
      summary_(summary_of(team.topology)),
      forced_(forced),
      lowering_(lowering),
      adaptation_(adaptation),
      telemetry_(telemetry),
      store_(std::move(store)) {
  telemetry_.on_timed([this](uint32_t request, uint64_t ns) { record(request, ns); });
}

PlanTuner::~PlanTuner() { telemetry_.on_timed(nullptr); }

// The healer's schedules get no trials: every other variant would send over the slow NIC.
std::optional<PlanTuner::StudyKey> PlanTuner::key_of(const Call& call, const Choice& choice) const {
  Variant fallback = call.nccl ? real_nccl_variant() : Variant{choice.algorithm, lowering_};
  if (call.schedule >= 0) {
    const auto schedule = adaptation_.schedule(static_cast<uint32_t>(call.schedule));
    if (schedule == nullptr || schedule->heals()) return std::nullopt;
    fallback = published_variant(*schedule);
  }
  return StudyKey{call.request.collective, std::bit_width(call.request.bytes), std::move(fallback)};
}

bool PlanTuner::is_safe_to_try(const std::string& algorithm, const PolicyRequest& request) const {
  if (!summary_.gpu.present || runs_in_slices(team_.topology)) return true;
  if (summary_.ranks > kMostRanksForGpuTrials) return false;
  const Result<Algorithm> built = build(algorithm, request.collective, team_.topology, request.root);
  return built.ok() && most_thread_blocks(*built, team_.topology) <= kMostTrialBlocks;
}

bool PlanTuner::adopt_stored(Study& study, const Call& call, const Choice& choice, const SearchSpace& space) const {
  const TunedChoice* const known = store_->find(call.request.collective, call.request.bytes);
  if (known == nullptr || call.schedule >= 0 || !speeds_.empty() || store_outdated_) return false;
  const Entrant& fallback = study.summary().entrants[0];
  const std::optional<double> predicted =
      known->variant == fallback.variant ? fallback.predicted : prediction_for(choice, known->variant.name);
  if (!predicted.has_value() || (known->variant != fallback.variant && !space.contains(known->variant))) return false;
  study.adopt(known->variant, *predicted, known->bytes == call.request.bytes ? known->seconds : 0);
  return true;
}

Study PlanTuner::new_study(const Call& call, const Variant& fallback, const Choice& choice) const {
  const Collective collective = call.request.collective;
  const uint64_t bytes = call.request.bytes;
  const double cheapest = prediction_for(choice, choice.algorithm).value_or(1);
  if (store_ == nullptr) return {collective, bytes, {fallback, cheapest}, {}};

  const uint64_t slot_bytes = summary_.gpu.present ? 0 : team_.links->slot_bytes();
  SearchSpace space = search_space(summary_.ranks, summary_.hosts, std::bit_ceil(bytes), slot_bytes);
  // Plans that run in slices have only one lowering.
  if (runs_in_slices(team_.topology) || !is_safe_to_try(choice.algorithm, call.request)) space.lowerings = {lowering_};
  Study study(collective, bytes, {fallback, cheapest}, space);
  if (summary_.hosts > 1) study.watch(real_nccl_variant());
  if (adopt_stored(study, call, choice, space)) return study;
  if (call.nccl) study.enter(real_nccl_variant(), cheapest);
  std::vector<Candidate> by_cost = choice.candidates;
  std::erase_if(by_cost, [&](const Candidate& each) {
    return !each.usable || each.score > kLargestPredictedLoss * cheapest ||
           !is_safe_to_try(each.algorithm, call.request);
  });
  std::ranges::sort(by_cost, {}, [](const Candidate& each) { return std::tie(each.score, each.algorithm); });
  for (const Candidate& candidate : by_cost) study.enter({candidate.algorithm, lowering_}, candidate.score);
  study.enter_neighbours(0, kFirstRound);
  return study;
}

PlanTuner::Options PlanTuner::options_of(const Call& call, bool& reopened) {
  const Choice choice = choose({call.request.collective, call.request.bytes, summary_}, forced_);
  const std::optional<StudyKey> key = key_of(call, choice);
  if (!key.has_value()) return {.schedules = {}, .choice = choice};
  auto found = studies_.find(*key);
  const bool is_new = found == studies_.end();
  if (is_new)
    found = studies_.emplace(*key, Tracked{new_study(call, std::get<Variant>(*key), choice), ++rounds_}).first;
  Study& study = found->second.study;
  const bool was_settled = study.settled();
  Options options{&found->second, 1, {}, choice};
  options.weight = prediction_for(choice, choice.algorithm).value_or(1) / study.summary().entrants[0].predicted;
  for (const ScheduleVerdict& verdict : adaptation_.explain(call.request, call.id)) {
    if (!verdict.usable || verdict.moves_with_requests || (store_ == nullptr && !is_for_trial(verdict.name))) continue;
    const auto schedule = adaptation_.schedule(verdict.schedule);
    if (schedule == nullptr || !schedule->can_run(call.request.root, call.scaled)) continue;
    options.schedules[study.enter(published_variant(*schedule), 0)] = static_cast<int32_t>(verdict.schedule);
  }
  reopened = !is_new && was_settled && !study.settled();
  if (is_new || !study.settled()) report();
  return options;
}

PlanTuner::Pick PlanTuner::pick(const Call& call, bool may_try) {
  Pick picked;
  const PolicyRequest& request = call.request;
  const CallKey key{request.collective, request.bytes, request.type, request.op, request.root, call.scaled};
  auto found = options_.find(key);
  if (found == options_.end()) {
    if (options_.size() >= kMostCachedOptions) options_.clear();
    found = options_.emplace(key, options_of(call, picked.reopened)).first;
  }
  const Options& options = found->second;
  picked.choice = &options.choice;
  if (options.tracked == nullptr) return picked;
  Study& study = options.tracked->study;
  const auto usable = [&](size_t entrant) {
    return entrant == 0 || !study.summary().entrants[entrant].variant.published || options.schedules.contains(entrant);
  };
  const uint64_t trials = study.summary().trials;
  const bool awaited_times = study.awaits_times();
  const Study::Turn turn = may_try ? study.next(options.weight, usable) : Study::Turn{study.running(usable)};
  if (!awaited_times && study.awaits_times()) offer_times();
  if (trials == 0 && study.summary().trials > 0) report();
  if (turn.block.has_value()) {
    timings_[static_cast<uint32_t>(call.id)] = {options.tracked->round, *turn.block, options.weight};
    picked.timed = true;
  }
  picked.settled = study.settled() && !study.is_watching();
  if (turn.entrant == 0) return picked;
  picked.variant = &study.summary().entrants[turn.entrant].variant;
  if (picked.variant->published) picked.schedule = options.schedules.at(turn.entrant);
  return picked;
}

PlanTuner::Tracked* PlanTuner::find_round(uint64_t round) {
  const auto found = std::ranges::find(studies_, round, [](const auto& entry) { return entry.second.round; });
  return found == studies_.end() ? nullptr : &found->second;
}

void PlanTuner::record(uint32_t request, uint64_t ns) {
  const auto timing = timings_.extract(request);
  Tracked* const tracked = timing.empty() ? nullptr : find_round(timing.mapped().round);
  if (tracked == nullptr) return;
  tracked->study.record(timing.mapped().block, static_cast<double>(ns) * 1e-9, timing.mapped().weight);
  if (tracked->study.awaits_times()) offer_times();
}

void PlanTuner::offer_times() {
  TrialTimes times;
  for (const auto& [key, tracked] : studies_) {
    if (tracked.study.awaits_times()) times.push_back({tracked.round, tracked.study.times()});
  }
  std::ranges::sort(times, {}, &RoundTimes::round);
  times.resize(std::min(times.size(), kMostRoundsInOffer));
  adaptation_.offer_times(std::move(times));
}

// A study that settles or watches has no cached selections, so none becomes stale here.
void PlanTuner::follow_times() {
  const TrialTimes agreed = adaptation_.take_agreed_times();
  if (agreed.empty()) return;
  for (const RoundTimes& times : agreed) {
    Tracked* const tracked = find_round(times.round);
    if (tracked == nullptr) continue;  // an earlier agreement had it too, or the study has begun again
    const bool was_watching = tracked->study.is_watching();
    tracked->study.conclude(times.seconds);
    tracked->round = ++rounds_;
    const StudySummary& summary = tracked->study.summary();
    if (!summary.settled || was_watching) continue;
    const Entrant& chosen = summary.entrants[summary.running];
    THESEUS_INFO(kLogTuning, "%s of %lu bytes: the tuner keeps %s after %lu trials", name_of(summary.collective),
                 static_cast<unsigned long>(summary.bytes), label_of(chosen.variant).c_str(),
                 static_cast<unsigned long>(summary.trials));
    if (store_ != nullptr && !chosen.variant.published && speeds_.empty() && !store_outdated_) {
      store_->keep(summary.collective, summary.bytes, chosen.variant, chosen.measured);
    }
  }
  if (std::erase_if(studies_, [](const auto& entry) { return entry.second.study.is_outdated(); }) > 0) {
    THESEUS_INFO(kLogTuning, "the real NCCL has slowed down: the tuner begins again");
    options_.clear();
    store_outdated_ = true;
  }
  offer_times();
  report();
}

std::vector<uint64_t> PlanTuner::nic_speeds() const {
  std::vector<uint64_t> speeds;
  for (int rank = 0; rank < summary_.ranks && summary_.hosts > 1; ++rank) {
    for (int rail = 0; rail < summary_.rails; ++rail)
      speeds.push_back(health_.speed_of(nic_of(team_.topology, rank, rail)));
  }
  if (std::ranges::all_of(speeds, [](uint64_t speed) { return speed == NicHealth::kFullSpeed; })) speeds.clear();
  return speeds;
}

void PlanTuner::follow_health() {
  NicHealth health = installed_health(adaptation_.installed());
  if (health == health_) return;
  health_ = std::move(health);
  if (std::vector<uint64_t> speeds = nic_speeds(); speeds != speeds_) {
    speeds_ = std::move(speeds);
    studies_.clear();
  }
}

// A context changes often, by its attributes, and may hold thousands of schedules. So they are read only for a study.
void PlanTuner::follow_context() {
  options_.clear();
  const bool had_studies = !studies_.empty();
  follow_health();
  if (!had_studies) return;
  std::set<Variant> published;
  for (const auto& [id, schedule] : adaptation_.installed_schedules()) published.insert(published_variant(*schedule));
  const auto is_gone = [&](const Variant& variant) { return variant.published && !published.contains(variant); };
  std::erase_if(studies_, [&](const auto& entry) {
    return !tunes(std::get<Collective>(entry.first)) || is_gone(std::get<Variant>(entry.first));
  });
  for (auto& [key, tracked] : studies_) {
    const std::vector<Entrant>& entrants = tracked.study.summary().entrants;
    for (size_t entrant = 1; entrant < entrants.size(); ++entrant) {
      if (is_gone(entrants[entrant].variant)) tracked.study.remove(entrant);
    }
  }
  offer_times();
  report();
}

void PlanTuner::report() {
  std::vector<StudySummary> summaries;
  for (const auto& [key, tracked] : studies_) {
    if (tracked.study.summary().entrants.size() > 1) summaries.push_back(tracked.study.summary());
  }
  telemetry_.report_studies(std::move(summaries));
}

void PlanTuner::explain(const Call& call, const Choice& choice, Explanation& explanation) const {
  const std::optional<StudyKey> key = key_of(call, choice);
  const auto found = key.has_value() ? studies_.find(*key) : studies_.end();
  if (found == studies_.end()) return;
  const StudySummary& summary = found->second.study.summary();
  for (const Entrant& entrant : summary.entrants) {
    if (entrant.standing == Standing::Removed) continue;
    const std::string label = label_of(entrant.variant);
    auto row = std::ranges::find(explanation.candidates, label, &Explanation::Candidate::algorithm);
    if (row == explanation.candidates.end()) {
      row = explanation.candidates.insert(row, {label, true, entrant.predicted, "a variant that the tuner tries"});
    }
    row->measured = entrant.measured;
  }
  explanation.settled = summary.settled;
  explanation.trials = summary.trials;
  if (summary.running == 0 && summary.trials == 0) return;
  explanation.chosen = label_of(summary.entrants[summary.running].variant);
  const std::string trials = std::to_string(summary.trials) + " trials";
  explanation.reason = summary.trials == 0 ? "the tuner's choice in an earlier job (THESEUS_TUNE_FILE)"
                       : summary.settled   ? "the tuner's choice after " + trials
                                           : "the tuner's choice so far, after " + trials;
}

}  // namespace theseus
