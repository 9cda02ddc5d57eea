// The plans that one communicator can run, by tag: built-in algorithms, schedules of the job's context, and plans that
// load_plan() brought. An engine's builder asks the store for a plan's instructions, which are compiled on demand.
// Used under the communicator's lock, except for check_loaded().
#pragma once

#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <tuple>
#include <vector>

#include "engines/plans/plan_info.h"
#include "engines/plans/staging.h"
#include "engines/program/schedule_source.h"
#include "hot_swap/adaptation.h"
#include "observe/selection_table.h"
#include "ranks/calls/call.h"
#include "ranks/team.h"
#include "resource/tree.h"
#include "select/tuning/variant.h"

namespace theseus {

// What is known of a plan whether or not resources exist for it.
struct KnownPlan {
  uint64_t family = 0;  // both as in ResourceRequest
  uint64_t tag = 0;
  ScheduleOrigin origin = ScheduleOrigin::BuiltIn;
  Collective collective = Collective::AllReduce;
  int root = 0;           // 0 where the collective has none
  Variant variant;        // BuiltIn only
  bool one_rail = false;  // BuiltIn only: for requests that are too small to be spread over the rails
  std::string label;      // for reports
  // A built-in algorithm gets the next two when it is first compiled.
  std::string name;
  uint16_t signature = 0;              // part of every message's signature
  size_t count_multiple = 1;           // other counts run on padded copies of the buffers
  std::unique_ptr<Staging> staging;    // for those copies
  std::shared_ptr<const Plan> loaded;  // Loaded only
  bool any_placement = true;           // false: correct only in place, or only out of place

  // The count of the padded copies; 0 where the plan runs on the caller's buffers.
  size_t padded_count(size_t count) const {
    return count % count_multiple == 0 ? 0 : (count / count_multiple + 1) * count_multiple;
  }
};

// See KnownPlan::one_rail.
bool runs_on_one_rail(const TopologySummary& summary, uint64_t bytes);

class PlanStore final : public ScheduleSource {
 public:
  // `team` outlives the store.
  explicit PlanStore(const Team& team);

  // These add the plan at its first use. References stay valid until drop_removed() drops the plan.
  const KnownPlan& of_algorithm(const Variant& variant, Collective collective, int root, uint64_t bytes);
  const KnownPlan& of_schedule(uint32_t number, const LoadedSchedule& schedule, int root);
  // Null where no loaded plan has this id.
  const KnownPlan* of_loaded(int id) const;

  // Where schedules come from. `adaptation` outlives the store's use.
  void use_context(const Adaptation& adaptation) { adaptation_ = &adaptation; }
  // Frees the resources of the schedules that the context has removed, and drops these. A schedule that a running
  // request holds is dropped by a later call.
  void drop_removed(ResourceTree& resources);

  // Returns the description with the id that the plan got.
  Result<LoadedPlan> add_loaded(LoadedPlan description, Plan plan);
  // Whether the call's plan exists and is correct for the call. `in_place`: see is_in_place(). `scaled`: see
  // ResolvedOp.
  Status check_loaded(const CollectiveCall& call, std::optional<bool> in_place, bool scaled) const;

  Result<SchedulePlan> plan_of(uint64_t tag) override;
  size_t piece_bytes(const ResourceRequest& request) override;

 private:
  struct Loaded {
    LoadedPlan description;
    const KnownPlan* plan;
  };
  const Loaded* find_loaded(int id) const;
  KnownPlan& add(uint64_t family, uint64_t tag, ScheduleOrigin origin, Collective collective, int root);
  void require_padding(KnownPlan& plan, int chunks_per_block, bool in_place) const;
  uint64_t family_of_schedule(uint32_t number, const LoadedSchedule& schedule, int root);
  Result<SchedulePlan> compile_algorithm(KnownPlan& known) const;
  Result<SchedulePlan> plan_of_schedule(const KnownPlan& known) const;

  const Team& team_;
  const TopologySummary summary_;
  const Adaptation* adaptation_ = nullptr;
  std::map<uint64_t, KnownPlan> known_;                                            // by tag
  std::map<std::tuple<Variant, Collective, int, bool>, uint64_t> algorithm_tags_;  // with the root
  std::map<std::pair<std::string, int>, uint64_t> slot_families_;                  // by LoadedSchedule::slot and root
  uint64_t next_number_ = 0;                                                       // for predefined_number()
  mutable std::mutex loaded_mutex_;                                                // guards the list
  std::vector<std::unique_ptr<const Loaded>> loaded_;                              // by id - 1
};

}  // namespace theseus
