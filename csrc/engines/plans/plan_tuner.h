// The online tuner of one communicator: it keeps a Study for each collective and size class, has the engine time the
// trials, and exchanges the times through the agreement. Used under the communicator's lock.
//
// With THESEUS_TUNE, the entrants are the built-in algorithms and all usable schedules. Without it, only schedules that
// were published for trial (is_for_trial) race against what would run anyway.
//
// Where the communicator has the real NCCL, that is the entrant to beat, also for the healer's schedules and for
// relays. Elsewhere a healing schedule runs at once, and is judged against the built-in algorithm meanwhile.
//
// On a GPU, an entrant runs only once all ranks have prepared it and it has proved its result.
//
// Ranks drop cached selections at different times, so nothing here may depend on whether a settled request asks again.
// A settled choice is watched by the agreements' clock, which is equal on all ranks.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <tuple>
#include <vector>

#include "engines/plans/plan_info.h"
#include "engines/plans/plan_proofs.h"
#include "engines/plans/preparation.h"
#include "engines/plans/tuning_store.h"
#include "engines/plans/unhealed_times.h"
#include "hot_swap/adaptation.h"
#include "ranks/calls/telemetry.h"
#include "select/balance/nic_health.h"
#include "select/cost/choose.h"
#include "select/tuning/healed_fault.h"
#include "select/tuning/study.h"

namespace theseus {

class PlanTuner {
 public:
  // `store`: null without THESEUS_TUNE. `lowering`: that of untuned plans. `proofs` may be null. It and all references
  // outlive the tuner.
  PlanTuner(const Team& team, const Forced& forced, Lowering lowering, Adaptation& adaptation, Telemetry& telemetry,
            std::unique_ptr<TuningStore> store, PlanProofs* proofs);
  ~PlanTuner();
  PlanTuner(const PlanTuner&) = delete;
  PlanTuner& operator=(const PlanTuner&) = delete;

  struct Call {
    PolicyRequest request;
    bool scaled = false;    // see ResolvedOp
    int32_t schedule = -1;  // the one that would run without the tuner; -1: a built-in algorithm
    uint64_t id = 0;
    bool nccl = false;    // the real NCCL may run it, and does without the tuner unless there is a schedule
    bool kernels = true;  // false: no plan of ours may
    // Builds what a variant needs for the calls of this size class. Its second argument is as Pick::schedule.
    std::function<Result<ResourceTree::Lease>(const Variant&, int32_t)> prepare = {};
    // PlanProofs::admit(), with the same arguments; null: no proof is needed.
    std::function<Admission(const Variant&, int32_t)> admit = {};
  };
  bool tunes(const Call& call) const;
  // Whether it wants the time of every call of this size. Only the host has it for free.
  bool always_times(uint64_t bytes) const {
    return !summary_.gpu.present && summary_.hosts > 1 && bytes >= UnhealedTimes::kLeastBytes;
  }

  struct Pick {
    const Variant* variant = nullptr;  // null: what would run without the tuner. Valid until the next call
    int32_t schedule = -1;             // of a published variant
    const Choice* choice = nullptr;    // of the cost model. Valid as long as `variant`
    bool timed = false;
    bool settled = true;    // the next equal call gets the same variant
    bool racing = false;    // a round of trials is due or under way
    bool reopened = false;  // selections that were settled are no longer
    bool known = false;     // it only follows a watch, so the log has said what runs
  };
  // `may_try`: false for a request that cannot be timed.
  Pick pick(const Call& call, bool may_try);

  // After the context has changed.
  void follow_context();
  // After an agreement: ends the rounds that it has decided, and begins the watches that are due. Returns whether
  // selections that were settled are no longer.
  bool follow_times();
  // Passes new outcomes of proofs to the agreement.
  void offer_outcomes();
  // Lets what was prepared be evicted.
  void release_prepared();
  // Adds the measurements to the candidates, and names the variant in use.
  void explain(const Call& call, const Choice& choice, Explanation& explanation) const;

 private:
  using StudyKey = std::tuple<Collective, int, Variant>;  // with the size class, and what runs without the tuner
  // What tells the plans of a study apart.
  struct PlanKey {
    size_t entrant;
    int root;
    bool one_rail;
    auto operator<=>(const PlanKey&) const = default;
  };
  struct Tracked {
    Study study;
    uint64_t round = 0;  // the number of its current round
    std::map<PlanKey, Preparation> preparations = {};
    bool is_pinned = false;                 // by a line of the tuning file without a time; it is not watched
    bool was_watched = false;               // since its last race
    std::optional<size_t> kept = {};        // the entrant that has been logged and stored
    std::optional<HealedFault> fault = {};  // set: see options_of_healing()
  };
  // What follows from the arguments of a call and the installed context.
  struct Options {
    Tracked* tracked = nullptr;           // null: the call is not tuned
    double weight = 1;                    // see Study::next
    std::map<size_t, int32_t> schedules;  // by entrant: the published ones that can run the call
    Choice choice = {};
  };
  using CallKey = std::tuple<Collective, uint64_t, DataType, RedOp, int, bool, bool>;
  struct Timing {
    uint64_t round;
    uint32_t block;
    double weight;
  };

  // These are in tuner_entrants.cc.
  static Variant published_variant(const LoadedSchedule& schedule);
  std::optional<StudyKey> key_of(const Call& call, const Choice& choice) const;
  Options options_of(const Call& call, bool& reopened);
  SearchSpace space_for(uint64_t bytes) const;
  Variant unhealed_variant(const Call& call, const Choice& choice) const;
  Tracked new_study(const Call& call, const Variant& fallback, const Choice& choice) const;
  bool adopt_stored(Tracked& tracked, const Call& call, const Choice& choice, const SearchSpace& space) const;
  bool is_healed(const Call& call) const;
  bool judges_healing(const Call& call) const { return !call.nccl && is_healed(call); }
  Options options_of_healing(const Call& call, const Choice& choice, const StudyKey& key);
  bool races_healing(const Call& call) const;

  // Takes the steps that the entrant needs before it may run the call.
  Admission admit(size_t entrant, const Call& call, const Options& options);
  // Sets `preparing` to an entrant that would run if it were prepared.
  Study::Turn turn_of(const Call& call, const Options& options, bool may_try, std::optional<size_t>& preparing);
  uint64_t least_speed() const;
  bool has_dead_nic() const { return is_dead_nic(least_speed()); }
  void conclude(Tracked& tracked, const RoundTimes& times);
  void follow_agreed(const TrialTimes& agreed);
  void follow_clock(uint64_t time_us);
  void follow_health();
  // Returns whether it has dropped a study.
  bool drop_outdated_healing();
  Tracked* find_round(uint64_t round);
  void record(const CallRecord& call, uint64_t begin_ns, uint64_t end_ns);
  void offer_times();
  void report();
  std::vector<uint64_t> nic_speeds() const;

  const Team& team_;
  const TopologySummary summary_;
  const Forced forced_;
  const Lowering lowering_;
  Adaptation& adaptation_;
  Telemetry& telemetry_;
  const std::unique_ptr<TuningStore> store_;
  PlanProofs* const proofs_;

  NicHealth health_;
  std::vector<uint64_t> speeds_;  // of this communicator's NICs; empty: all are healthy
  std::map<StudyKey, Tracked> studies_;
  std::map<CallKey, Options> options_;  // a cache
  std::map<uint32_t, Timing> timings_;  // by request: trials whose time is not known yet
  UnhealedTimes unhealed_;
  uint64_t timed_until_ns_ = 0;
  uint64_t rounds_ = 0;
  uint64_t time_us_ = 0;         // of the last agreement
  bool store_outdated_ = false;  // a study has seen a change of the machine
};

}  // namespace theseus
