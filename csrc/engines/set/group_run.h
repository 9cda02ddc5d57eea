// Runs the calls of a group, for all its communicators at once.
#pragma once

#include <span>

#include "engines/set/engine_set.h"

namespace theseus {

struct GroupMember {
  EngineSet* engines;
  CheckedCall call;
  CoflowTag coflow;  // of the thread, at the call
};

// The caller holds the locks of the communicators, which are usable.
Status run_together(std::span<const GroupMember> calls);

}  // namespace theseus
