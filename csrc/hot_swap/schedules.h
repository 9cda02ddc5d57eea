// The schedules of the job log that one communicator can run. They are prepared in the background before they are
// offered to an agreement, so a switch never waits for the compiler.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "context/log.h"
#include "hot_swap/job_log.h"
#include "schedule/plan.h"
#include "schedule/topology.h"

namespace theseus {

// A schedule that this rank can run on this communicator. Immutable.
struct LoadedSchedule {
  std::string name;
  std::string algorithm;  // a built-in's name; empty: the plan came from outside
  // Schedules with the same slot replace each other without declaring it, so they share resources. Empty: none.
  std::string slot;
  Collective collective = Collective::AllReduce;
  int root = -1;           // -1: any
  bool scales = true;      // false: no reduction that scales inputs
  bool any_count = true;   // false: counts that do not divide run on padded copies
  Plan plan;               // this rank's part; for root 0 if the schedule takes any root
  uint64_t plan_hash = 0;  // of a plan from outside
  int defined_root = -1;   // as the log has it

  bool heals() const { return !slot.empty(); }
  bool can_run(int call_root, bool scaled) const { return (scales || !scaled) && (root < 0 || root == call_root); }
};
using LoadedSchedules = std::map<uint32_t, std::shared_ptr<const LoadedSchedule>>;  // by id

// Compiles a schedule that names a built-in algorithm, for one root and one rank.
Result<Plan> compile_schedule(const LoadedSchedule& schedule, const Topology& topology, int root, int rank);

// Whether this rank's engine can run its part of a plan. Called on any thread, perhaps after the communicator's end.
using PlanCheck = std::function<Status(const Plan&)>;

class Schedules : public std::enable_shared_from_this<Schedules> {
 public:
  // `slots`: see dependable_slots(). `fits` may be null.
  Schedules(int rank, Topology topology, int slots, PlanCheck fits);

  // Starts preparing the schedules of the job log that are new or whose plan was missing. Returns at once.
  void learn();
  // The same, but only if some plan was missing.
  void learn_awaited();
  // Whether it holds a schedule that is not the healer's. Takes no lock.
  bool has_published() const { return has_published_; }
  struct Held {
    JobLog::Progress progress;
    ScheduleSet loaded;  // ids of that segment, given before that position
  };
  Held held();
  // The schedules of a snapshot, which live as long as the result. Nothing if one is not loaded.
  std::optional<LoadedSchedules> pin(const Snapshot& snapshot) const;
  // The name of each schedule of the log that this communicator cannot run, and the reason.
  std::vector<std::pair<std::string, std::string>> refused(Collective collective) const;
  // Releases a schedule whose removal was agreed on.
  void drop(const LogSegment& segment, uint32_t id);

 private:
  struct Due {
    LogSegment segment;
    std::vector<Schedule> schedules;
  };
  // Needs the mutex. Moves to the log's segment, and keeps the plans that are still defined under their new ids.
  JobLog::Progress follow_log();
  Due take_due();
  void make_ready(const LogSegment& segment, const Schedule& schedule);
  Result<LoadedSchedule> make(const Schedule& schedule) const;
  Status take_plan(const Schedule& schedule, LoadedSchedule& loaded) const;

  const int rank_;
  const Topology topology_;
  const int slots_;
  const PlanCheck fits_;
  std::atomic<bool> has_published_{false};
  mutable std::mutex mutex_;
  bool learning_ = false;
  LogSegment segment_;  // of all ids below
  uint32_t known_ = 0;  // lower ids have been examined
  LoadedSchedules loaded_;
  ScheduleSet loaded_set_;
  std::map<uint32_t, Schedule> awaited_;  // schedules whose plans have not arrived
  std::map<uint32_t, std::string> refusals_;
};

}  // namespace theseus
