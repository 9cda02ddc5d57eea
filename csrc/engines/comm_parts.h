// The parts of a communicator that the code on the path of a call works with. They outlive that code.
#pragma once

#include "ranks/calls/telemetry.h"
#include "ranks/wait_loop.h"

namespace theseus {

struct CommParts {
  const Team& team;
  CommState& state;
  RankControl& control;
  DepartedRanks& departed;
  Waiter& waiter;
  Telemetry& telemetry;
};

}  // namespace theseus
