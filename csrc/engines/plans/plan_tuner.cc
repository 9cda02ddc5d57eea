#include "engines/plans/plan_tuner.h"

#include <algorithm>
#include <set>

#include "base/log.h"
#include "engines/plans/plan_store.h"
#include "schedule/places.h"

namespace theseus {
namespace {

constexpr size_t kMostCachedOptions = 1024;

}  // namespace

PlanTuner::PlanTuner(const Team& team, const Forced& forced, Lowering lowering, Adaptation& adaptation,
                     Telemetry& telemetry, std::unique_ptr<TuningStore> store, PlanProofs* proofs)
    : team_(team),
      summary_(summary_of(team.topology)),
      forced_(forced),
      lowering_(lowering),
      adaptation_(adaptation),
      telemetry_(telemetry),
      store_(std::move(store)),
      proofs_(proofs) {
  telemetry_.on_timed(std::bind_front(&PlanTuner::record, this));
}

PlanTuner::~PlanTuner() { telemetry_.on_timed(nullptr); }

uint64_t PlanTuner::least_speed() const { return speeds_.empty() ? NicHealth::kFullSpeed : std::ranges::min(speeds_); }

Admission PlanTuner::admit(size_t entrant, const Call& call, const Options& options) {
  const Variant& variant = options.tracked->study.summary().entrants[entrant].variant;
  const bool on_gpu = summary_.gpu.present || variant == nccl_relay_variant();
  if (entrant == 0 || variant == real_nccl_variant() || !on_gpu || judges_healing(call)) return Admission::Granted;
  if (call.admit && proofs_->has_banned()) return Admission::Refused;
  const int32_t schedule = variant.published ? options.schedules.at(entrant) : -1;
  const PlanKey key{entrant, call.request.root, runs_on_one_rail(summary_, call.request.bytes)};
  const auto [found, is_new] = options.tracked->preparations.try_emplace(key, rounds_ + 1);
  if (is_new) {
    ++rounds_;
    Result<ResourceTree::Lease> lease = call.prepare(variant, schedule);
    if (!lease.ok()) warn_of_preparation(team_.rank, variant, lease.status());
    found->second.finish(lease.ok(), lease.ok() ? std::move(*lease) : ResourceTree::Lease());
    offer_times();
  }
  const Admission prepared = found->second.admission();
  const Admission proved =
      call.admit && prepared != Admission::Refused ? call.admit(variant, schedule) : Admission::Granted;
  return proved == Admission::Granted ? prepared : proved;
}

void PlanTuner::offer_outcomes() {
  if (proofs_ != nullptr && proofs_->poll()) offer_times();
}

void PlanTuner::release_prepared() {
  for (auto& [key, tracked] : studies_) {
    for (auto& [entrant, preparation] : tracked.preparations) preparation.release();
  }
}

Study::Turn PlanTuner::turn_of(const Call& call, const Options& options, bool may_try,
                               std::optional<size_t>& preparing) {
  Study& study = options.tracked->study;
  const auto usable = [&](size_t entrant) {
    const Variant& variant = study.summary().entrants[entrant].variant;
    if (entrant != 0 && variant.published && !options.schedules.contains(entrant)) return false;
    const Admission admission = admit(entrant, call, options);
    if (admission == Admission::Pending) preparing = entrant;
    return admission == Admission::Granted;
  };
  const Entrant& running = study.summary().entrants[study.summary().running];
  const bool avoids_dead_nic = running.measured > 0 && is_balanced(running.variant) && has_dead_nic();
  if (!may_try || avoids_dead_nic) return {study.running(usable)};
  return study.next(options.weight, usable, [&](size_t entrant) { return preparing == entrant; });
}

PlanTuner::Pick PlanTuner::pick(const Call& call, bool may_try) {
  Pick picked;
  const PolicyRequest& request = call.request;
  const CallKey key{request.collective, request.bytes, request.type, request.op, request.root, call.scaled, call.nccl};
  auto found = options_.find(key);
  if (found == options_.end()) {
    if (options_.size() >= kMostCachedOptions) options_.clear();
    found = options_.emplace(key, options_of(call, picked.reopened)).first;
  }
  const Options& options = found->second;
  picked.choice = &options.choice;
  if (options.tracked == nullptr) return picked;
  const Study& study = options.tracked->study;
  const uint64_t trials = study.summary().trials;
  const bool awaited_times = study.awaits_times();
  const size_t left = study.requests_left();
  std::optional<size_t> preparing;
  const Study::Turn turn = turn_of(call, options, may_try, preparing);
  if (!study.settled() && study.requests_left() != left) adaptation_.expect_times(study.requests_left());
  if (!awaited_times && study.awaits_times()) offer_times();
  if (trials == 0 && study.summary().trials > 0) report();
  if (turn.block.has_value()) {
    timings_[static_cast<uint32_t>(call.id)] = {options.tracked->round, *turn.block, options.weight};
    picked.timed = true;
  }
  // The last request of a watch leaves the study idle, but is not like the next one.
  picked.settled = study.is_idle() && left == 0 && !preparing.has_value();
  picked.known = study.settled() && options.tracked->was_watched;
  picked.racing = !study.settled();
  if (turn.entrant == 0 && !is_healed(call)) return picked;
  picked.variant = &study.summary().entrants[turn.entrant].variant;
  if (picked.variant->published) picked.schedule = options.schedules.at(turn.entrant);
  return picked;
}

PlanTuner::Tracked* PlanTuner::find_round(uint64_t round) {
  const auto found = std::ranges::find(studies_, round, [](const auto& entry) { return entry.second.round; });
  return found == studies_.end() ? nullptr : &found->second;
}

void PlanTuner::record(const CallRecord& call, uint64_t begin_ns, uint64_t end_ns) {
  const double seconds = static_cast<double>(end_ns - begin_ns) * 1e-9;
  const uint64_t before_ns = std::min(std::exchange(timed_until_ns_, end_ns), begin_ns);
  const auto timing = timings_.extract(call.id);
  Tracked* const tracked = timing.empty() ? nullptr : find_round(timing.mapped().round);
  const bool is_in_race = tracked != nullptr && !tracked->fault.has_value() && !tracked->study.settled();
  if (call.bytes >= UnhealedTimes::kLeastBytes && !call.schedule.starts_with(kHealerPrefix)) {
    unhealed_.record(call.collective, call.bytes, is_in_race ? 0 : seconds);
  }
  if (tracked == nullptr) return;
  tracked->study.record(timing.mapped().block,
                        {seconds, timing.mapped().weight, static_cast<double>(begin_ns - before_ns) * 1e-9});
  if (tracked->study.awaits_times()) offer_times();
}

void PlanTuner::offer_times() {
  TrialTimes times;
  for (const auto& [key, tracked] : studies_) {
    if (tracked.study.awaits_times()) times.emplace_back(tracked.study.times()).round = tracked.round;
    for (const auto& [entrant, preparation] : tracked.preparations) preparation.offer(times);
  }
  if (proofs_ != nullptr) proofs_->offer(times);
  std::ranges::sort(times, {}, &RoundTimes::round);
  times.resize(std::min(times.size(), kMostRoundsInOffer));
  adaptation_.offer_times(std::move(times));
}

void PlanTuner::conclude(Tracked& tracked, const RoundTimes& times) {
  tracked.was_watched = tracked.study.settled();
  tracked.study.conclude(times);
  tracked.round = ++rounds_;
  store_outdated_ |= tracked.study.has_seen_change();
  const StudySummary& summary = tracked.study.summary();
  if (tracked.fault.has_value() && !tracked.was_watched && summary.settled) tracked.fault->take_verdict(summary);
  // A failure is remembered, so that a later race does not repeat it.
  std::erase_if(tracked.preparations, [&](const auto& entry) {
    return summary.entrants[entry.first.entrant].standing == Standing::Slower &&
           (entry.second.is_ready() || entry.second.is_pending());
  });
  if (tracked.was_watched && !summary.settled) {
    // Its stored time may be what was wrong. A confirmed one stays, since this race may run beside a late rank.
    if (!tracked.study.has_confirmed_time()) tracked.kept.reset();
    THESEUS_INFO(kLogTuning, "%s of %lu bytes: the times have changed, and the tuner begins again",
                 name_of(summary.collective), static_cast<unsigned long>(summary.bytes));
  }
  if (!summary.settled || summary.trials == 0) return;
  const bool is_new = std::exchange(tracked.kept, summary.running) != summary.running;
  if (!is_new && tracked.was_watched) return;
  const Entrant& chosen = summary.entrants[summary.running];
  THESEUS_INFO(kLogTuning, "%s of %lu bytes: the tuner keeps %s after %lu trials", name_of(summary.collective),
               static_cast<unsigned long>(summary.bytes), label_of(chosen.variant).c_str(),
               static_cast<unsigned long>(summary.trials));
  if (is_new && store_ != nullptr && !chosen.variant.published && has_plans(summary.collective) && speeds_.empty() &&
      !tracked.fault.has_value() && !store_outdated_) {
    store_->keep(summary.collective, summary.bytes, chosen.variant, chosen.measured);
  }
}

// Only an idle study has cached selections.
bool PlanTuner::follow_times() {
  offer_outcomes();
  const TrialTimes agreed = adaptation_.take_agreed_times();
  if (agreed.empty() && adaptation_.agreed_time_us() == time_us_) return false;
  const bool has_dropped = drop_outdated_healing();
  std::vector<const Study*> idle;
  for (const auto& [key, tracked] : studies_) {
    if (tracked.study.is_idle()) idle.push_back(&tracked.study);
  }
  if (!agreed.empty()) follow_agreed(agreed);
  follow_clock(adaptation_.agreed_time_us());
  return has_dropped || !std::ranges::all_of(idle, &Study::is_idle);
}

bool PlanTuner::drop_outdated_healing() {
  const auto is_outdated = [this](const auto& entry) {
    const Tracked& tracked = entry.second;
    return tracked.fault.has_value() && tracked.fault->outdates(tracked.study.summary(), adaptation_.agreed_time_us());
  };
  if (std::erase_if(studies_, is_outdated) == 0) return false;
  options_.clear();
  offer_times();
  report();
  return true;
}

// The studies share the time, so that the cost of watching does not grow with their number.
void PlanTuner::follow_clock(uint64_t time_us) {
  const uint64_t before = std::exchange(time_us_, time_us);
  if (before == 0) return;
  std::vector<Study*> watched;
  for (auto& [key, tracked] : studies_) {
    if (!tracked.is_pinned && tracked.study.is_watched()) watched.push_back(&tracked.study);
  }
  for (Study* const study : watched) {
    study->elapse(static_cast<double>(time_us - before) / (1e6 * static_cast<double>(watched.size())));
  }
}

void PlanTuner::follow_agreed(const TrialTimes& agreed) {
  if (proofs_ != nullptr) proofs_->follow(agreed);
  for (auto& [key, tracked] : studies_) {
    for (auto& [entrant, preparation] : tracked.preparations) preparation.follow(agreed);
  }
  for (const RoundTimes& times : agreed) {
    // A round may be unknown because an earlier agreement had it too, or the study has begun again.
    if (Tracked* const tracked = find_round(times.round)) conclude(*tracked, times);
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

// Relays that have not lost follow new speeds of the same NICs. Their estimates can change every few calls, and
// a race that began again each time would never end.
void PlanTuner::follow_health() {
  NicHealth health = installed_health(adaptation_.installed());
  if (health == health_) return;
  health_ = std::move(health);
  const auto least_before = static_cast<double>(least_speed());
  const std::vector<uint64_t> before = std::exchange(speeds_, nic_speeds());
  if (speeds_ == before) return;
  const double slowdown = least_before / static_cast<double>(least_speed());
  unhealed_.scale(std::min(slowdown, 1.0));
  const auto is_slow = [](uint64_t speed) { return speed < NicHealth::kFullSpeed; };
  const bool same_nics = std::ranges::equal(before, speeds_, {}, is_slow, is_slow);
  std::erase_if(studies_, [&](const auto& entry) {
    if (entry.second.fault.has_value()) return false;
    const StudySummary& summary = entry.second.study.summary();
    const auto relays = std::ranges::find_if(summary.entrants, is_balanced, &Entrant::variant);
    return !same_nics || relays == summary.entrants.end() || relays->standing == Standing::Slower;
  });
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
    const auto& [collective, size_class, fallback] = entry.first;
    if (entry.second.fault.has_value()) return false;
    return is_gone(fallback) || (store_ == nullptr && has_plans(collective) && !adaptation_.has_trials(collective) &&
                                 fallback != real_nccl_variant());
  });
  for (auto& [key, tracked] : studies_) {
    const std::vector<Entrant>& entrants = tracked.study.summary().entrants;
    if (tracked.fault.has_value()) {
      tracked.fault->follow(least_speed(), !is_gone(entrants[1].variant), adaptation_.agreed_time_us());
      continue;
    }
    for (size_t entrant = 1; entrant < entrants.size(); ++entrant) {
      if (!is_gone(entrants[entrant].variant)) continue;
      tracked.study.remove(entrant);
      std::erase_if(tracked.preparations, [entrant](const auto& entry) { return entry.first.entrant == entrant; });
    }
  }
  drop_outdated_healing();
  offer_times();
  report();
}

void PlanTuner::report() {
  std::vector<StudySummary> summaries;
  for (const auto& [key, tracked] : studies_) {
    if (tracked.study.summary().entrants.size() > 1) summaries.push_back(tracked.study.summary());
  }
  adaptation_.want_clock(!summaries.empty());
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
  if (summary.running == 0 && summary.trials == 0 && !races_healing(call)) return;
  if (judges_healing(call) && summary.running != 0) return;
  explanation.chosen = label_of(summary.entrants[summary.running].variant);
  const std::string trials = std::to_string(summary.trials) + " trials";
  explanation.reason = summary.trials == 0 && summary.running != 0
                           ? "the tuner's choice in an earlier job (THESEUS_TUNE_FILE)"
                       : summary.settled ? "the tuner's choice after " + trials
                                         : "the tuner's choice so far, after " + trials;
}

}  // namespace theseus
