// The parts that a Communicator is made of, and their lifetimes. Each part has one job and knows only parts that are
// declared before it. Private to csrc/runtime.
#pragma once

#include <array>
#include <atomic>

#include "base/env.h"
#include "engines/set/engine_set.h"
#include "runtime/call_checker.h"
#include "runtime/call_queue.h"
#include "runtime/child_ids.h"
#include "runtime/communicator.h"
#include "runtime/memory_kind_check.h"

namespace theseus {

struct Communicator::Impl {
  Impl(Communicator& owner, const CommConfig& config) : self(owner), config(config) {
    team.settings = config.settings;
    state.set_timeout(config.settings.timeout());
  }
  // Stops what other threads do with the parts, before the first one is destroyed.
  ~Impl() {
    engines.stop();
    control.close();
  }
  Impl(const Impl&) = delete;
  Impl& operator=(const Impl&) = delete;

  static Impl& of(Communicator& communicator) { return *communicator.impl_; }
  // A split learns them only when it joins.
  void set_ranks(int ranks, int rank) {
    self.ranks_ = team.ranks = ranks;
    self.rank_ = team.rank = rank;
  }

  Communicator& self;
  const CommConfig& config;
  std::array<Team, 2> teams;  // see EngineSet
  Team& team = teams[0];
  CommState state;
  std::atomic<uint64_t> next_request{1};
  RankControl control{team, state};
  DepartedRanks departed{team, control};
  ReduceOps ops;
  CallPriority priority{config.name};
  ChildIds children;
  // Those that keep this communicator in progress. Shared, since they may outlive it.
  const std::shared_ptr<std::atomic<int>> joining_children = std::make_shared<std::atomic<int>>(0);
  EngineSet engines{teams, {state, control, departed, priority, next_request}, config};
  CallChecker checker{engines, ops, config};
  MemoryKindCheck memory_kinds;
  CallQueue queue{state, control};
};

}  // namespace theseus
