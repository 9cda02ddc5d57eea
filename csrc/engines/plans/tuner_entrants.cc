// The part of PlanTuner that finds a call's study, and enters the variants that may run the call.
#include <algorithm>
#include <bit>

#include "base/env.h"
#include "context/digest.h"
#include "engines/plans/plan_tuner.h"
#include "schedule/places.h"

namespace theseus {
namespace {

// A trial of an algorithm that the model predicts to be slower than this would cost more than it is likely to find.
constexpr double kLargestPredictedLoss = 4;

// Predicted seconds; nothing where the algorithm is not usable.
std::optional<double> prediction_for(const Choice& choice, const std::string& algorithm) {
  const auto found = std::ranges::find(choice.candidates, algorithm, &Candidate::algorithm);
  return found != choice.candidates.end() && found->usable ? std::optional(found->score) : std::nullopt;
}

}  // namespace

Variant PlanTuner::published_variant(const LoadedSchedule& schedule) {
  const uint64_t content = Digest().add(schedule.plan_hash).add(std::string_view(schedule.algorithm)).value();
  return {.name = schedule.name, .published = true, .content = content};
}

bool PlanTuner::is_healed(const Call& call) const {
  const auto schedule = call.schedule < 0 ? nullptr : adaptation_.schedule(static_cast<uint32_t>(call.schedule));
  return schedule != nullptr && schedule->heals();
}

bool PlanTuner::races_healing(const Call& call) const { return call.nccl && is_healed(call) && !has_dead_nic(); }

bool PlanTuner::tunes(const Call& call) const {
  if (races_healing(call) || judges_healing(call)) return true;
  return store_ != nullptr || adaptation_.has_trials(call.request.collective);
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
  const double speed = static_cast<double>(least_speed()) / NicHealth::kFullSpeed;
  auto found = studies_.find(key);
  const StudySummary* const known = found == studies_.end() ? nullptr : &found->second.study.summary();
  // While estimates waver, schedules follow each other quickly. Only the successor of a winner runs at once too.
  if (known == nullptr || (known->entrants[1].variant != healed && known->settled && known->running == 1)) {
    Study study(call.request.collective, call.request.bytes, {unhealed_variant(call, choice), predicted}, {});
    // Without failover, no time from the past may lead to a call over a dead NIC.
    const bool may_go_back = settings::failover() || !has_dead_nic();
    const auto before =
        may_go_back ? unhealed_.of(call.request.collective, call.request.bytes) : std::array<double, 2>{};
    study.switch_first(study.enter(healed, 0), before, speed);
    Tracked tracked{.study = std::move(study), .round = ++rounds_, .fault = HealedFault(least_speed())};
    found = studies_.insert_or_assign(key, std::move(tracked)).first;
    offer_times();
  }
  Study& study = found->second.study;
  study.replace(1, healed);
  study.follow_speed(speed);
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
  if (relays) study.enter(call.nccl ? nccl_relay_variant() : relay_variant(), 0);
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

}  // namespace theseus
