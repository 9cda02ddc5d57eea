// Selects the plan of a collective: the one that the caller named, else the tuner's, else a schedule of the job's
// context, else the real NCCL where the communicator has both, else a built-in algorithm by the cost model. Selection
// depends only on what NCCL requires to be equal on all ranks and on what they have agreed on, so every rank selects
// the same plan. Used under the communicator's lock.
#pragma once

#include "engines/plans/all_to_all_selector.h"
#include "engines/plans/plan_info.h"
#include "engines/plans/plan_proofs.h"
#include "engines/plans/plan_store.h"
#include "engines/plans/selection_cache.h"
#include "engines/plans/tuning_store.h"
#include "hot_swap/adaptation.h"
#include "ranks/calls/telemetry.h"
#include "select/cost/choose.h"

namespace theseus {

class PlanTuner;

class PlanSelector {
 public:
  struct Settings {
    Forced forced;                                     // THESEUS_ALGO
    Lowering lowering = Lowering::PerConnection;       // THESEUS_SCHEDULING
    std::unique_ptr<TuningStore> tuning;               // null without THESEUS_TUNE
    std::function<bool(void* stream)> can_time;        // see StreamEngine
    std::function<Status(size_t)> prepare_proof = {};  // likewise; null: plans need no proof
  };
  // `adaptation`: null where schedules do not change. All references outlive the selector.
  PlanSelector(const Team& team, Settings settings, Adaptation* adaptation, PlanStore& store, ResourceTree& resources,
               Telemetry& telemetry);
  ~PlanSelector();
  PlanSelector(const PlanSelector&) = delete;
  PlanSelector& operator=(const PlanSelector&) = delete;

  // The selection of an equal earlier call, or null. Only calls that passed their checks are cached.
  const Selection* cached(const CollectiveCall& call) const { return cache_.find(call); }
  // Whether the resources of a cached selection still exist. If so, they do until the next select() or invalidate().
  bool touch(const Selection& selection) { return resources_.touch(selection.trail); }

  struct Selected {
    Selection selection;
    ResourceTree::Lease lease;  // pins the resources
    std::vector<DueProof> proofs = {};
  };
  // For a checked call with a count above 0, as request `id`. Builds or migrates the plan's resources.
  Result<Selected> select(const CollectiveCall& call, const ResolvedOp& op, uint64_t id);
  // The same for a call on a GPU where the communicator has only the real NCCL, and this selector is that of the host.
  Selected select_on_nccl(const CollectiveCall& call, const ResolvedOp& op, uint64_t id);
  // The same for an uneven all-to-all. `allocate`: what prepares this rank for relays.
  RelayChoice select_relays(const AllToAllChoice& choice, const AgreedCounts& counts, uint64_t id, bool on_nccl,
                            const std::function<Status()>& allocate);
  // As in DataPath.
  const std::string& missed_schedule() const { return missed_schedule_; }
  void release_prepared();
  AllToAllSelector& all_to_all() { return all_to_all_; }
  // The context has changed: drops the cached selections and the removed schedules.
  void invalidate();
  // After an agreement, changed or not.
  void follow_trials();

  // Needs the communicator's lock only where there is an adaptation.
  Explanation explain(const CollectiveCall& call, uint64_t id) const;

 private:
  struct Pick {
    const KnownPlan* plan = nullptr;  // null: the real NCCL
    bool cacheable = true;            // the next equal call gets the same plan
    bool may_share = false;           // SharedExecution may bypass the plan
    bool timed = false;
  };
  Selected report(const CollectiveCall& call, const ResolvedOp& op, const Pick& picked, ResourceTree::Lease lease,
                  uint64_t id);
  Result<ResourceTree::Lease> prepare(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan);
  Result<Pick> pick(const CollectiveCall& call, const ResolvedOp& op, uint64_t id);
  // Nothing: the schedule may run the call. Otherwise the real NCCL does.
  std::optional<Pick> await_proof(const CollectiveCall& call, const ResolvedOp& op, const SelectedSchedule& selected);
  const KnownPlan& plan_of_entrant(const CollectiveCall& call, const Variant& variant, int32_t schedule);
  Result<SelectedSchedule> select_schedule(const PolicyRequest& request, bool scaled, uint64_t id) const;
  const KnownPlan& plan_of_schedule(const CollectiveCall& call, int32_t number, bool logged);
  Result<ResourceTree::Lease> walk(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan);
  Selection describe(const CollectiveCall& call, const ResolvedOp& op, const Pick& picked) const;
  // The bytes that all ranks together see, which is what policies compare.
  uint64_t total_bytes(const CollectiveCall& call) const;
  PolicyRequest policy_request(const CollectiveCall& call, RedOp op) const;
  Choice choose_algorithm(const CollectiveCall& call) const;
  const KnownPlan& plan_of_choice(const CollectiveCall& call, const Choice& choice, bool logged);
  const KnownPlan& plan_of_variant(const CollectiveCall& call, Variant variant);
  void note_missed_schedule(const PolicyRequest& request, uint64_t id);
  bool may_use_nccl(Collective collective) const;

  const int rank_;
  const Topology& topology_;
  const TopologySummary summary_;
  const bool has_nccl_;
  const Forced forced_;
  const Lowering lowering_;
  const std::function<bool(void*)> can_time_;
  Adaptation* const adaptation_;
  PlanStore& store_;
  ResourceTree& resources_;
  Telemetry& telemetry_;
  std::string missed_schedule_;
  SelectionCache cache_;
  AllToAllSelector all_to_all_;
  std::unique_ptr<PlanProofs> proofs_;  // null where plans need none
  std::unique_ptr<PlanTuner> tuner_;    // null without an adaptation
};

}  // namespace theseus
