// Selects the algorithm of an uneven all-to-all: that of a schedule of the job's context, else the built-in one. Like
// PlanSelector it reads only what is equal on all ranks, which the counts are not. Used under the communicator's lock.
#pragma once

#include <array>
#include <memory>
#include <string>

#include "engines/plans/plan_info.h"
#include "hot_swap/adaptation.h"
#include "ranks/team.h"
#include "select/balance/relay_program.h"
#include "select/forced.h"

namespace theseus {

// The id and the algorithm of an uneven all-to-all.
struct AllToAllChoice {
  uint32_t id = 0;
  AllToAllAlgorithm algorithm = AllToAllAlgorithm::Direct;
  std::shared_ptr<const LoadedSchedule> schedule;  // null: the built-in choice
  std::shared_ptr<const RelayPlanner> planner;     // null: nothing is relayed
};

// How a GPU runs one.
struct RelayChoice {
  std::shared_ptr<const RelayProgram> program;  // null: as it is
  bool timed = false;
  bool wanted = false;  // relays run, or may yet win
};

class AllToAllSelector {
 public:
  // `forced`: THESEUS_ALGO. `adaptation`: null where schedules do not change. Both pointers outlive the selector.
  AllToAllSelector(const Team& team, const Forced& forced, Adaptation* adaptation);

  // Whether this communicator's ranks can gain from relaying. If not, every algorithm is the direct one.
  bool relays() const { return relays_; }
  bool is_relay_forced() const { return built_in_ == AllToAllAlgorithm::Relay; }
  // Whether calls on GPUs can, if a vote agrees on their counts: on the real NCCL, or else on our kernels. If so, the
  // caller must hold such votes.
  bool use_votes(bool on_nccl);
  Result<AllToAllChoice> select(DataType type, uint64_t id, bool voted);
  PolicyRequest policy_request(DataType type) const;
  // The context has changed.
  void invalidate() { stale_.fill(true); }
  Explanation explain(DataType type, uint64_t id) const;

 private:
  int32_t select_schedule(DataType type, uint64_t id) const;
  // For the installed health, which all ranks have agreed on.
  const std::shared_ptr<const RelayPlanner>& planner(bool voted);

  const Team& team_;
  Adaptation* const adaptation_;
  const int hosts_;
  const bool on_host_;
  const bool own_nics_;
  const bool relays_;
  bool votes_ = false;
  const AllToAllAlgorithm built_in_;
  std::array<std::shared_ptr<const RelayPlanner>, 2> planners_;  // the second is for voted calls
  std::array<bool, 2> stale_ = {true, true};
};

}  // namespace theseus
