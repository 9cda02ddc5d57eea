#include "engines/plans/plan_selector.h"

#include <bit>
#include <mutex>

#include "base/log.h"
#include "base/notice.h"
#include "compiler/algorithms/cables.h"
#include "engines/plans/plan_tuner.h"
#include "engines/program/sharing.h"
#include "schedule/places.h"
#include "select/balance/nic_health.h"

namespace theseus {
namespace {

// In reports; no plan has them.
constexpr uint64_t kNcclTag = UINT64_MAX;
constexpr uint64_t kNcclRelayTag = UINT64_MAX - 1;

}  // namespace

PlanSelector::PlanSelector(const Team& team, Settings settings, Adaptation* adaptation, PlanStore& store,
                           ResourceTree& resources, Telemetry& telemetry)
    : rank_(team.rank),
      topology_(team.topology),
      summary_(summary_of(team.topology)),
      has_nccl_(team.library == GpuLibrary::Both),
      forced_(std::move(settings.forced)),
      lowering_(settings.lowering),
      can_time_(std::move(settings.can_time)),
      adaptation_(adaptation),
      store_(store),
      resources_(resources),
      telemetry_(telemetry),
      all_to_all_(team, forced_, adaptation) {
  if (settings.prepare_proof) {
    proofs_ = std::make_unique<PlanProofs>(team,
                                           [this, prepare = std::move(settings.prepare_proof)](
                                               const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan,
                                               size_t bytes) -> Result<ResourceTree::Lease> {
                                             THESEUS_TRY(prepare(bytes));
                                             return walk(call, op, plan);
                                           });
  }
  if (adaptation == nullptr) return;
  tuner_ = std::make_unique<PlanTuner>(team, forced_, lowering_, *adaptation, telemetry, std::move(settings.tuning),
                                       proofs_.get());
}

PlanSelector::~PlanSelector() = default;

void PlanSelector::release_prepared() {
  if (tuner_ != nullptr) tuner_->release_prepared();
  if (proofs_ != nullptr) proofs_->release();
  cache_.clear();  // so that all ranks begin those proofs again at the same call
}

void PlanSelector::follow_trials() {
  const auto has_banned = [this] { return proofs_ != nullptr && proofs_->has_banned(); };
  const bool had_banned = has_banned();
  if ((tuner_ != nullptr && tuner_->follow_times()) || has_banned() != had_banned) cache_.clear();
}

uint64_t PlanSelector::total_bytes(const CollectiveCall& call) const {
  const uint64_t bytes = static_cast<uint64_t>(call.count) * size_of(call.type);
  switch (call.collective) {
    case Collective::AllReduce:
    case Collective::Broadcast:
    case Collective::Reduce: return bytes;
    default: return bytes * static_cast<uint64_t>(summary_.ranks);
  }
}

Choice PlanSelector::choose_algorithm(const CollectiveCall& call) const {
  return choose({call.collective, total_bytes(call), summary_}, forced_);
}

PolicyRequest PlanSelector::policy_request(const CollectiveCall& call, RedOp op) const {
  return {.collective = call.collective,
          .type = call.type,
          .op = op,
          .root = call.root,
          .count = call.count,
          .bytes = total_bytes(call),
          .ranks = summary_.ranks,
          .hosts = summary_.hosts,
          .rails = summary_.rails};
}

void PlanSelector::invalidate() {
  cache_.clear();
  missed_schedule_.clear();
  if (proofs_ != nullptr) proofs_->expire();
  all_to_all_.invalidate();
  if (tuner_ != nullptr) tuner_->follow_context();
  store_.drop_removed(resources_);
  telemetry_.report_resources(resources_);
}

Result<PlanSelector::Selected> PlanSelector::select(const CollectiveCall& call, const ResolvedOp& op, uint64_t id) {
  telemetry_.note(TteEvent::Selection);
  if (const Selection* known = cached(call); known != nullptr && op.cacheable) {
    if (known->on_nccl) return Selected{*known, {}};
    if (ResourceTree::Lease lease = resources_.recall(known->trail)) return Selected{*known, std::move(lease)};
  }
  Result<Pick> picked = pick(call, op, id);
  if (!picked.ok()) return picked.status();
  const KnownPlan* const plan = picked->plan;
  if (proofs_ != nullptr && plan != nullptr && !proofs_->is_proved(call, op, *plan)) {
    // A graph would repeat the proof at each replay, so that is left to the next eager call.
    if (can_time_(call.stream)) {
      THESEUS_TRY(proofs_->prove_now(call, op, *plan));
      cache_.clear();  // another call may have been refused this plan
    } else {
      static std::once_flag warned;
      if (rank_ == 0)
        std::call_once(
            warned, warn_user,
            "a CUDA graph has captured a plan that has not run on test data; make each call once before the capture");
      picked->cacheable = false;
    }
  }
  Result<ResourceTree::Lease> lease = plan == nullptr ? ResourceTree::Lease() : walk(call, op, *plan);
  if (!lease.ok()) return lease.status();
  Selected selected = report(call, op, *picked, std::move(*lease), id);
  if (op.cacheable && picked->cacheable) cache_.insert(call, selected.selection);
  if (proofs_ != nullptr) selected.proofs = proofs_->take_due();
  if (tuner_ != nullptr) tuner_->offer_outcomes();
  return selected;
}

PlanSelector::Selected PlanSelector::select_on_nccl(const CollectiveCall& call, const ResolvedOp& op, uint64_t id) {
  note_missed_schedule(policy_request(call, op.announced), id);
  return report(call, op, Pick{}, {}, id);
}

// The healer's schedules come unasked, so they start no kernels.
void PlanSelector::note_missed_schedule(const PolicyRequest& request, uint64_t id) {
  if (!missed_schedule_.empty() || !adaptation_->has_published(request.collective)) return;
  for (const ScheduleVerdict& verdict : adaptation_->explain(request, id)) {
    const auto schedule = verdict.usable ? adaptation_->schedule(verdict.schedule) : nullptr;
    if (schedule != nullptr && !schedule->heals()) missed_schedule_ = schedule->name;
  }
}

// To the tuner, the size of the call is the load of its busiest NIC, which sets the time without relays. It is rounded,
// because the tuner remembers each size.
RelayChoice PlanSelector::select_relays(const AllToAllChoice& choice, const AgreedCounts& counts, uint64_t id,
                                        bool on_nccl, const std::function<Status()>& allocate) {
  if (choice.planner == nullptr) return {};
  const RelayLoad load = choice.planner->load(counts.relayable);
  const uint64_t nic_rate = installed_nic_rate(adaptation_->installed());
  const size_t rounds = relay_rounds(load, counts.terms.scratch_bytes, nic_rate);
  const bool may_gain = choice.algorithm == AllToAllAlgorithm::Relay || gains_from_relays(load, nic_rate);
  if (rounds == 0 || load.relayed == 0 || !may_gain) return {};
  PlanTuner::Call asked{
      .request = all_to_all_.policy_request(DataType::Uint8), .id = id, .nccl = on_nccl, .kernels = false};
  const uint64_t unit = std::max<uint64_t>(std::bit_floor(load.direct) / 16, 1);
  asked.request.bytes = load.direct / unit * unit;
  asked.prepare = [&](const Variant&, int32_t) -> Result<ResourceTree::Lease> {
    THESEUS_TRY(allocate());
    return ResourceTree::Lease();
  };
  const PlanTuner::Pick tuned = tuner_->pick(asked, /*may_try=*/true);
  const bool relays = tuned.variant != nullptr;
  if (on_nccl) {
    telemetry_.report_selection(Collective::AllToAllV, asked.request.bytes,
                                {relays ? kNcclRelayTag : kNcclTag,
                                 (relays ? nccl_relay_variant() : real_nccl_variant()).name, ScheduleOrigin::BuiltIn},
                                id);
  }
  return {relays ? std::make_shared<const RelayProgram>(*choice.planner, rank_, counts, rounds) : nullptr, tuned.timed,
          relays || tuned.racing};
}

PlanSelector::Selected PlanSelector::report(const CollectiveCall& call, const ResolvedOp& op, const Pick& picked,
                                            ResourceTree::Lease lease, uint64_t id) {
  Selection selection = describe(call, op, picked);
  SelectionTable::Choice reported{kNcclTag, real_nccl_variant().name, ScheduleOrigin::BuiltIn};
  if (const KnownPlan* const plan = picked.plan) {
    selection.trail = lease.trail();
    selection.parts = lease.parts();
    reported = {plan->tag, plan->label, plan->origin, selection.try_shared};
  }
  telemetry_.report_selection(call.collective, total_bytes(call), reported, id);
  return {selection, std::move(lease)};
}

// The longest call of a size class needs the most memory.
Result<ResourceTree::Lease> PlanSelector::prepare(const CollectiveCall& call, const ResolvedOp& op,
                                                  const KnownPlan& plan) {
  const uint64_t bytes = total_bytes(call);
  CollectiveCall longest = call;
  longest.count = (2 * std::bit_floor(bytes) - 1) / (bytes / call.count);
  return walk(longest, op, plan);
}

// NCCL adds in an order of its own.
bool PlanSelector::may_use_nccl(Collective collective) const {
  return has_nccl_ && (forced_.fixed_order == FixedOrder::None || !is_reducing(collective));
}

Result<PlanSelector::Pick> PlanSelector::pick(const CollectiveCall& call, const ResolvedOp& op, uint64_t id) {
  if (call.plan != 0) {
    const KnownPlan* plan = store_.of_loaded(call.plan);
    if (plan == nullptr) return Status::internal("a plan that was checked is gone");
    // A cached call skips the check of whether it is in place.
    return Pick{plan, plan->any_placement};
  }
  const PolicyRequest request = policy_request(call, op.announced);
  const Result<SelectedSchedule> selected = select_schedule(request, op.scaled, id);
  if (!selected.ok()) return selected.status();
  Pick picked{nullptr, selected->remembered};
  const bool nccl = may_use_nccl(call.collective);
  if (const std::optional<Pick> meanwhile = await_proof(call, op, *selected)) return *meanwhile;
  PlanTuner::Pick tuned;
  // A policy that follows the request counter leaves nothing to settle on.
  PlanTuner::Call asked{request, op.scaled, selected->schedule, id, nccl};
  if (tuner_ != nullptr && tuner_->tunes(asked) && selected->remembered) {
    asked.prepare = [&](const Variant& variant, int32_t schedule) {
      return prepare(call, op, plan_of_entrant(call, variant, schedule));
    };
    if (proofs_ != nullptr) {
      asked.admit = [&](const Variant& variant, int32_t schedule) {
        return proofs_->admit(call, op, plan_of_entrant(call, variant, schedule), can_time_(call.stream));
      };
    }
    tuned = tuner_->pick(asked, can_time_(call.stream));
    if (tuned.reopened) cache_.clear();
    picked.cacheable = tuned.settled;
    picked.timed = tuned.timed;
  }
  if (const int32_t schedule = tuned.variant != nullptr ? tuned.schedule : selected->schedule; schedule >= 0) {
    picked.plan = &plan_of_schedule(call, schedule, !tuned.known);
  } else if (tuned.variant != nullptr) {
    if (*tuned.variant == real_nccl_variant()) return picked;
    picked.plan = &plan_of_variant(call, *tuned.variant);
  } else if (!nccl) {
    picked.plan = &plan_of_choice(call, tuned.choice != nullptr ? *tuned.choice : choose_algorithm(call),
                                  (picked.cacheable && !tuned.known) || !selected->remembered);
    picked.may_share = true;
  }
  return picked;
}

// The healer's schedules are admitted by the tuner, or cannot wait because a NIC is dead.
std::optional<PlanSelector::Pick> PlanSelector::await_proof(const CollectiveCall& call, const ResolvedOp& op,
                                                            const SelectedSchedule& selected) {
  if (selected.schedule < 0 || !may_use_nccl(call.collective)) return std::nullopt;
  if (adaptation_->schedule(static_cast<uint32_t>(selected.schedule))->heals() && !proofs_->has_banned())
    return std::nullopt;
  const Admission admission =
      proofs_->admit(call, op, plan_of_schedule(call, selected.schedule, false), can_time_(call.stream));
  if (admission == Admission::Granted) return std::nullopt;
  return Pick{nullptr, selected.remembered && admission == Admission::Refused};
}

const KnownPlan& PlanSelector::plan_of_entrant(const CollectiveCall& call, const Variant& variant, int32_t schedule) {
  return schedule >= 0 ? plan_of_schedule(call, schedule, false) : plan_of_variant(call, variant);
}

const KnownPlan& PlanSelector::plan_of_choice(const CollectiveCall& call, const Choice& choice, bool logged) {
  if (logged) {
    THESEUS_INFO(kLogTuning, "%s of %zu %s: %s (%s)", name_of(call.collective), call.count, name_of(call.type),
                 choice.algorithm.c_str(), choice.reason.c_str());
  }
  return plan_of_variant(call, {choice.algorithm, lowering_});
}

// The healer's schedules assume a switch, so cabled hosts derive their plans from the agreed health themselves.
const KnownPlan& PlanSelector::plan_of_variant(const CollectiveCall& call, Variant variant) {
  if (variant.name == kCablesAlgorithm && adaptation_ != nullptr) {
    const std::string slow = slow_cables(topology_, installed_health(adaptation_->installed()));
    if (!slow.empty()) variant.name += ":" + slow;
  }
  return store_.of_algorithm(variant, call.collective, call.root, total_bytes(call));
}

// The schedule is -1 where none of the context applies.
Result<SelectedSchedule> PlanSelector::select_schedule(const PolicyRequest& request, bool scaled, uint64_t id) const {
  if (adaptation_ == nullptr || !adaptation_->has_schedules(request.collective)) return SelectedSchedule{};
  SelectedSchedule selected = adaptation_->select(request, id);
  if (selected.schedule < 0) return selected;
  const auto schedule = adaptation_->schedule(static_cast<uint32_t>(selected.schedule));
  // No other plan may stand in: the other ranks run the one that was selected.
  if (schedule == nullptr) return Status::internal("a schedule that was agreed on is gone");
  if (!schedule->can_run(request.root, scaled)) selected.schedule = -1;
  return selected;
}

const KnownPlan& PlanSelector::plan_of_schedule(const CollectiveCall& call, int32_t number, bool logged) {
  const auto schedule = adaptation_->schedule(static_cast<uint32_t>(number));
  if (logged) {
    THESEUS_INFO(kLogTuning, "%s of %zu %s: schedule '%s'", name_of(call.collective), call.count, name_of(call.type),
                 schedule->name.c_str());
  }
  return store_.of_schedule(static_cast<uint32_t>(number), *schedule, call.root);
}

Result<ResourceTree::Lease> PlanSelector::walk(const CollectiveCall& call, const ResolvedOp& op,
                                               const KnownPlan& plan) {
  const size_t count = std::max(call.count, plan.padded_count(call.count));
  Result<ResourceTree::Lease> lease =
      resources_.walk({plan.family, plan.tag, {}, range_key_of(count, call.type, op.op, op.scaled)});
  if (!lease.ok()) return lease;
  bool changed = false;
  for (const Layer layer : {Layer::Schedule, Layer::Buffer, Layer::Range}) {
    const Visit visit = resources_.last_visits()[static_cast<size_t>(layer)];
    if (visit == Visit::Built && layer != Layer::Range) telemetry_.note(TteEvent::Setup);
    if (visit == Visit::Migrated || visit == Visit::Copied) telemetry_.note(TteEvent::Migration);
    changed |= visit != Visit::Reused;
  }
  if (changed) telemetry_.report_resources(resources_);
  return lease;
}

// After the walk, which gives a built-in plan its signature.
Selection PlanSelector::describe(const CollectiveCall& call, const ResolvedOp& op, const Pick& picked) const {
  const KnownPlan* const plan = picked.plan;
  const size_t block = call.count * size_of(call.type);
  const BufferShape buffers = buffer_shape(call.collective, summary_.ranks, call.root, rank_);
  Selection selection;
  selection.plan = plan;
  selection.on_nccl = plan == nullptr;
  selection.input_bytes = block * static_cast<size_t>(buffers.input_blocks);
  selection.output_bytes = block * static_cast<size_t>(buffers.output_blocks);
  selection.timed = picked.timed || (tuner_ != nullptr && plan != nullptr && tuner_->always_times(total_bytes(call)));
  // By the total size, which is equal on all ranks. Their buffers differ: only the root of a Broadcast has an input.
  selection.try_shared = picked.may_share && worth_sharing(call.collective, total_bytes(call), summary_.ranks);
  selection.padded_count = plan == nullptr ? 0 : plan->padded_count(call.count);
  selection.op = op;
  selection.tag.signature = {.count = call.count,
                             .root = call.root,
                             .collective = call.collective,
                             .type = call.type,
                             .op = op.announced,
                             .plan = plan == nullptr ? uint16_t{0} : plan->signature,
                             .rank = static_cast<int16_t>(rank_)};
  selection.tag.base = base_hash(selection.tag.signature);
  return selection;
}

Explanation PlanSelector::explain(const CollectiveCall& call, uint64_t id) const {
  if (call.collective == Collective::AllToAllV) return all_to_all_.explain(call.type, id);
  const Choice choice = choose_algorithm(call);
  Explanation explanation{choice.algorithm, choice.reason, {}};
  const bool nccl = may_use_nccl(call.collective);
  if (nccl) explanation = {real_nccl_variant().name, "the real NCCL, until the tuner finds something faster", {}};
  const PolicyRequest request = policy_request(call, RedOp::Sum);
  const Result<SelectedSchedule> by_policy = select_schedule(request, /*scaled=*/false, id);
  const int32_t selected = by_policy.ok() ? by_policy->schedule : -1;
  if (adaptation_ != nullptr) {
    for (const ScheduleVerdict& verdict : adaptation_->explain(request, id)) {
      explanation.candidates.push_back({verdict.name, verdict.usable, verdict.score, verdict.reason});
    }
    if (const auto schedule = selected < 0 ? nullptr : adaptation_->schedule(static_cast<uint32_t>(selected))) {
      explanation.chosen = schedule->name;
      explanation.reason = "a schedule of the job's context, by its policy";
    }
  }
  for (const Candidate& candidate : choice.candidates) {
    explanation.candidates.push_back({candidate.algorithm, candidate.usable, candidate.score, candidate.reason});
  }
  if (tuner_ != nullptr) tuner_->explain({request, false, selected, id, nccl}, choice, explanation);
  if (nccl && proofs_->has_banned()) {
    explanation.chosen = real_nccl_variant().name;
    explanation.reason = "Theseus's kernels gave a wrong result on test data";
  }
  return explanation;
}

}  // namespace theseus
