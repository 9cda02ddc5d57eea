#include "engines/plans/plan_tuner.h"

#include <algorithm>
#include <bit>
#include <mutex>
#include <set>

#include "base/env.h"
#include "base/log.h"
#include "base/notice.h"
#include "context/digest.h"
#include "engines/plans/engine_rules.h"
#include "engines/plans/plan_store.h"
#include "schedule/places.h"

namespace theseus {
namespace {

// A trial of an algorithm that the model predicts to be slower than this would cost more than it is likely to find.
constexpr double kLargestPredictedLoss = 4;
constexpr size_t kMostCachedOptions = 1024;
// Over a NIC with less, one call of the real NCCL may not end in the job's time limit.
constexpr uint64_t kLeastSpeedForNccl = NicHealth::kFullSpeed / 100;
// Marks come and go on an evenly slow network, so the loss of a healing schedule counts this long after the last one.
constexpr uint64_t kHealingBackoffUs = 60'000'000;

Variant published_variant(const LoadedSchedule& schedule) {
  const uint64_t content = Digest().add(schedule.plan_hash).add(std::string_view(schedule.algorithm)).value();
  return {.name = schedule.name, .published = true, .content = content};
}

// Predicted seconds; nothing where the algorithm is not usable.
std::optional<double> prediction_for(const Choice& choice, const std::string& algorithm) {
  const auto found = std::ranges::find(choice.candidates, algorithm, &Candidate::algorithm);
  return found != choice.candidates.end() && found->usable ? std::optional(found->score) : std::nullopt;
}

bool has_kept_default(const Study& study) { return study.settled() && study.summary().running == 0; }

double least_speed(const std::vector<uint64_t>& speeds) {
  return static_cast<double>(speeds.empty() ? NicHealth::kFullSpeed : std::ranges::min(speeds));
}

void warn_of_refusal(const Team& team, const std::string& why) {
  static std::mutex mutex;
  static std::set<std::string>& said = *new std::set<std::string>;
  const std::lock_guard lock(mutex);
  if (team.rank != 0 || !said.insert(why).second) return;
  warn_user("a NIC is slow, but the real NCCL gets no healed plan on a communicator of " + std::to_string(team.ranks) +
            " ranks: " + why + ". The net plugin moves traffic off a slow NIC without one (NCCL_NET_PLUGIN=theseus)");
}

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

bool PlanTuner::has_dead_nic() const {
  return std::ranges::any_of(speeds_, [](uint64_t speed) { return speed < kLeastSpeedForNccl; });
}

bool PlanTuner::is_healed(const Call& call) const {
  const auto schedule = call.schedule < 0 ? nullptr : adaptation_.schedule(static_cast<uint32_t>(call.schedule));
  return schedule != nullptr && schedule->heals();
}

bool PlanTuner::races_healing(const Call& call) const { return call.nccl && is_healed(call) && !has_dead_nic(); }

// An average of integers would be rounded twice.
bool PlanTuner::can_use_rails(const Call& call) const {
  return call.nccl && has_slow_nic() && rails_ != nullptr &&
         has_rail_program(call.request.collective, static_cast<size_t>(summary_.hosts)) &&
         call.request.bytes >= kLeastRailProgramBytes && !call.divides;
}

bool PlanTuner::tunes(const Call& call) const {
  if (can_use_rails(call) || races_healing(call) || judges_healing(call)) return true;
  return call.kernels && (store_ != nullptr || adaptation_.has_trials(call.request.collective));
}

// Nothing: a healing schedule runs unjudged, because the real NCCL would hang on a dead NIC.
std::optional<PlanTuner::StudyKey> PlanTuner::key_of(const Call& call, const Choice& choice) const {
  Variant fallback = call.nccl ? real_nccl_variant() : Variant{choice.algorithm, lowering_};
  if (!call.nccl && !has_plans(call.request.collective)) fallback = direct_variant();
  if (judges_healing(call)) {
    fallback = {std::string(kHealerPrefix)};  // one study sees all the schedules that follow each other
  } else if (call.schedule >= 0 && !races_healing(call)) {
    const auto schedule = adaptation_.schedule(static_cast<uint32_t>(call.schedule));
    if (schedule == nullptr || schedule->heals()) return std::nullopt;
    fallback = published_variant(*schedule);
  }
  return StudyKey{call.request.collective, std::bit_width(call.request.bytes), std::move(fallback)};
}

bool PlanTuner::adopt_stored(Tracked& tracked, const Call& call, const Choice& choice, const SearchSpace& space) const {
  Study& study = tracked.study;
  const TunedChoice* const known = store_->find(call.request.collective, call.request.bytes);
  if (known == nullptr || call.schedule >= 0 || !speeds_.empty()) return false;
  if (store_outdated_ && known->seconds != 0) return false;
  const Entrant& fallback = study.summary().entrants[0];
  const std::optional<double> predicted =
      known->variant == fallback.variant ? fallback.predicted : prediction_for(choice, known->variant.name);
  if (!predicted.has_value() || (known->variant != fallback.variant && !space.contains(known->variant))) return false;
  study.adopt(known->variant, *predicted, known->bytes == call.request.bytes ? known->seconds : 0);
  tracked.is_pinned = known->seconds == 0;
  tracked.kept = study.summary().running;
  return true;
}

SearchSpace PlanTuner::space_for(uint64_t bytes) const {
  const uint64_t slot_bytes = summary_.gpu.present ? 0 : team_.links->slot_bytes();
  SearchSpace space = search_space(summary_.ranks, summary_.hosts, std::bit_ceil(bytes), slot_bytes);
  // Plans that run in slices have only one lowering.
  if (summary_.gpu.present) space.lowerings = {lowering_};
  return space;
}

Variant PlanTuner::unhealed_variant(const Call& call, const Choice& choice) const {
  const TunedChoice* const tuned =
      store_ == nullptr ? nullptr : store_->find(call.request.collective, call.request.bytes);
  const bool fits = tuned != nullptr && prediction_for(choice, tuned->variant.name).has_value() &&
                    space_for(call.request.bytes).contains(tuned->variant);
  return fits ? tuned->variant : Variant{choice.algorithm, lowering_};
}

PlanTuner::Tracked PlanTuner::new_study(const Call& call, const Variant& fallback, const Choice& choice) const {
  const Collective collective = call.request.collective;
  const uint64_t bytes = call.request.bytes;
  const double cheapest = prediction_for(choice, choice.algorithm).value_or(1);
  if (store_ == nullptr || !call.kernels || races_healing(call)) {
    return {Study(collective, bytes, {fallback, cheapest}, {})};
  }

  const SearchSpace space = space_for(bytes);
  Tracked tracked{Study(collective, bytes, {fallback, cheapest}, space)};
  Study& study = tracked.study;
  if (call.nccl) study.enter(real_nccl_variant(), cheapest);
  std::vector<Candidate> by_cost = choice.candidates;
  std::erase_if(by_cost, [&](const Candidate& each) {
    return !each.usable || each.score > kLargestPredictedLoss * cheapest ||
           (each.is_costly_to_try && each.algorithm != choice.algorithm);
  });
  std::ranges::sort(by_cost, {}, [](const Candidate& each) { return std::tie(each.score, each.algorithm); });
  for (const Candidate& candidate : by_cost) study.enter({candidate.algorithm, lowering_}, candidate.score);
  if (!adopt_stored(tracked, call, choice, space)) study.enter_neighbours(0, Study::kFirstRound);
  return tracked;
}

// The healing schedule is entrant 1. No other variant is tried, since all would send over the slow NIC.
PlanTuner::Options PlanTuner::options_of_healing(const Call& call, const Choice& choice, const StudyKey& key) {
  const Variant healed = published_variant(*adaptation_.schedule(static_cast<uint32_t>(call.schedule)));
  const double predicted = prediction_for(choice, choice.algorithm).value_or(1);
  auto found = studies_.find(key);
  const StudySummary* const known = found == studies_.end() ? nullptr : &found->second.study.summary();
  // While estimates waver, schedules follow each other quickly. Only the successor of a winner runs at once too.
  if (known == nullptr || (known->entrants[1].variant != healed && known->settled && known->running == 1)) {
    Study study(call.request.collective, call.request.bytes, {unhealed_variant(call, choice), predicted}, {});
    // Without failover, no time from the past may lead to a call over a dead NIC.
    const bool may_go_back = settings::failover() || !has_dead_nic();
    study.switch_first(study.enter(healed, 0), may_go_back ? unhealed_.of(call.request.collective, call.request.bytes)
                                                           : std::array<double, 2>{});
    found = studies_
                .insert_or_assign(key, Tracked{.study = std::move(study),
                                               .round = ++rounds_,
                                               .is_of_healing = true,
                                               .first_speed = least_speed(speeds_)})
                .first;
    offer_times();
  }
  Study& study = found->second.study;
  study.replace(1, healed);
  study.avoid_default(has_dead_nic());
  report();
  return {&found->second, predicted / study.summary().entrants[0].predicted, {{1, call.schedule}}, choice};
}

PlanTuner::Options PlanTuner::options_of(const Call& call, bool& reopened) {
  const bool relays = call.request.collective == Collective::AllToAllV;
  const Choice choice =
      choose({relays ? Collective::AllToAll : call.request.collective, call.request.bytes, summary_}, forced_);
  const std::optional<StudyKey> key = key_of(call, choice);
  if (!key.has_value()) return {.schedules = {}, .choice = choice};
  if (judges_healing(call)) return options_of_healing(call, choice, *key);
  auto found = studies_.find(*key);
  const bool is_new = found == studies_.end();
  if (is_new) {
    found = studies_.emplace(*key, new_study(call, std::get<Variant>(*key), choice)).first;
    found->second.round = ++rounds_;
  }
  Study& study = found->second.study;
  const bool was_settled = study.settled();
  Options options{&found->second, 1, {}, choice};
  options.weight = prediction_for(choice, choice.algorithm).value_or(1) / study.summary().entrants[0].predicted;
  options.rails = can_use_rails(call) && shares_ != nullptr;
  if (options.rails) study.enter(nccl_rails_variant(), 0);
  if (relays) study.enter(call.nccl ? nccl_relay_variant() : relay_variant(), 0);
  if (can_use_rails(call) && !options.rails) warn_of_refusal(team_, refusal_);
  for (const ScheduleVerdict& verdict : adaptation_.explain(call.request, call.id)) {
    const bool is_wanted =
        store_ != nullptr || is_for_trial(verdict.name) || static_cast<int32_t>(verdict.schedule) == call.schedule;
    if (!call.kernels || !verdict.usable || verdict.moves_with_requests || !is_wanted) continue;
    const auto schedule = adaptation_.schedule(verdict.schedule);
    if (schedule == nullptr || !schedule->can_run(call.request.root, call.scaled)) continue;
    options.schedules[study.enter(published_variant(*schedule), 0)] = static_cast<int32_t>(verdict.schedule);
  }
  reopened = !is_new && was_settled && !study.settled();
  if (is_new || !study.settled()) report();
  return options;
}

Admission PlanTuner::admit(size_t entrant, const Call& call, const Options& options) {
  const Variant& variant = options.tracked->study.summary().entrants[entrant].variant;
  if (variant == nccl_rails_variant()) {
    const Preparation& step = rails_->advance(rounds_);
    offer_outcomes();
    return step.admission();
  }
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
  const bool of_rails = rails_ != nullptr && rails_->poll();
  if ((proofs_ != nullptr && proofs_->poll()) || of_rails) offer_times();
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
    // A graph would keep the shares of its capture for good.
    if (variant == nccl_rails_variant() && !(options.rails && may_try)) return false;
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
  picked.settled = study.is_idle() && left == 0 && !preparing.has_value() && !options.rails;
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
  const bool is_in_race = tracked != nullptr && !tracked->is_of_healing && !tracked->study.settled();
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
  if (rails_ != nullptr) rails_->offer(times);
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
  // A failure is remembered, so that a later race does not repeat it.
  std::erase_if(tracked.preparations, [&](const auto& entry) {
    return summary.entrants[entry.first.entrant].standing == Standing::Slower &&
           (entry.second.is_ready() || entry.second.is_pending());
  });
  if (tracked.was_watched && !summary.settled) {
    tracked.kept.reset();  // its stored time may be what was wrong
    THESEUS_INFO(kLogTuning, "%s of %lu bytes: the times have changed, and the tuner begins again",
                 name_of(summary.collective), static_cast<unsigned long>(summary.bytes));
  }
  if (!summary.settled || summary.trials == 0 || std::exchange(tracked.kept, summary.running) == summary.running)
    return;
  const Entrant& chosen = summary.entrants[summary.running];
  THESEUS_INFO(kLogTuning, "%s of %lu bytes: the tuner keeps %s after %lu trials", name_of(summary.collective),
               static_cast<unsigned long>(summary.bytes), label_of(chosen.variant).c_str(),
               static_cast<unsigned long>(summary.trials));
  if (store_ != nullptr && !chosen.variant.published && has_plans(summary.collective) && speeds_.empty() &&
      !tracked.is_of_healing && !store_outdated_) {
    store_->keep(summary.collective, summary.bytes, chosen.variant, chosen.measured);
  }
}

// Only an idle study has cached selections.
bool PlanTuner::follow_times() {
  offer_outcomes();
  const TrialTimes agreed = adaptation_.take_agreed_times();
  if (agreed.empty() && adaptation_.agreed_time_us() == time_us_) return false;
  const bool has_forgotten = forget_lost_healing();
  std::vector<const Study*> idle;
  for (const auto& [key, tracked] : studies_) {
    if (tracked.study.is_idle()) idle.push_back(&tracked.study);
  }
  if (!agreed.empty()) follow_agreed(agreed);
  follow_clock(adaptation_.agreed_time_us());
  return has_forgotten || !std::ranges::all_of(idle, &Study::is_idle);
}

// Returns whether it has dropped a study.
bool PlanTuner::forget_lost_healing() {
  if (has_slow_nic() || adaptation_.agreed_time_us() - health_changed_us_ <= kHealingBackoffUs) return false;
  const auto is_outdated = [](const auto& entry) {
    return entry.second.first_speed < NicHealth::kFullSpeed && entry.second.is_of_healing;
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
  if (rails_ != nullptr) rails_->follow(agreed);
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

// A rail program that has not lost follows new speeds of the same NICs. Their estimates can change every few calls, and
// a race that began again each time would never end.
void PlanTuner::follow_health() {
  const uint64_t nic_rate = installed_nic_rate(adaptation_.installed());
  if (shares_ != nullptr) shares_ = std::make_shared<const RailShares>(RailShares{shares_->weights, nic_rate});
  NicHealth health = installed_health(adaptation_.installed());
  if (health == health_) return;
  health_ = std::move(health);
  const std::vector<uint64_t> before = std::exchange(speeds_, nic_speeds());
  if (speeds_ == before) return;
  health_changed_us_ = adaptation_.agreed_time_us();
  const double slowdown = least_speed(before) / least_speed(speeds_);
  unhealed_.scale(std::min(slowdown, 1.0));
  const Result<std::vector<uint64_t>> shares = has_shared_process(team_)
                                                   ? Status::usage("a process has several of its ranks")
                                                   : rail_weights(team_.topology, health_);
  shares_ = shares.ok() ? std::make_shared<const RailShares>(RailShares{*shares, nic_rate}) : nullptr;
  refusal_ = shares.status().message();
  const auto is_slow = [](uint64_t speed) { return speed < NicHealth::kFullSpeed; };
  const bool same_nics = shares.ok() && std::ranges::equal(before, speeds_, {}, is_slow, is_slow);
  std::erase_if(studies_, [&](const auto& entry) {
    if (entry.second.is_of_healing) {
      return (speeds_.empty() && !has_kept_default(entry.second.study)) ||
             least_speed(speeds_) < entry.second.first_speed / 2 ||
             (has_dead_nic() && entry.second.first_speed >= kLeastSpeedForNccl);
    }
    const StudySummary& summary = entry.second.study.summary();
    const auto rails = std::ranges::find_if(summary.entrants, is_balanced, &Entrant::variant);
    return !same_nics || rails == summary.entrants.end() || rails->standing == Standing::Slower;
  });
  for (auto& [key, tracked] : studies_) {
    if (!has_plans(tracked.study.summary().collective)) continue;  // its sizes follow the speeds
    if (!tracked.is_of_healing) tracked.study.scale_time(0, slowdown);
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
    const auto& [collective, size_class, fallback] = entry.first;
    if (entry.second.is_of_healing)
      return speeds_.empty() && !has_kept_default(entry.second.study) &&
             is_gone(entry.second.study.summary().entrants[1].variant);
    return is_gone(fallback) || (store_ == nullptr && has_plans(collective) && !adaptation_.has_trials(collective) &&
                                 fallback != real_nccl_variant());
  });
  for (auto& [key, tracked] : studies_) {
    const std::vector<Entrant>& entrants = tracked.study.summary().entrants;
    for (size_t entrant = 1; entrant < entrants.size(); ++entrant) {
      if (tracked.is_of_healing || !is_gone(entrants[entrant].variant)) continue;
      tracked.study.remove(entrant);
      std::erase_if(tracked.preparations, [entrant](const auto& entry) { return entry.first.entrant == entrant; });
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
