// What torch's reconfigure interface needs besides join_group() (theseus_py/torch/reconfigure.py).
//
// A member is known by a fresh unique id that its process has made, and that is never joined. It holds the process's
// addresses, so the members find each other without a store, which could have ended with a rank.
#pragma once

#include "base/ids.h"
#include "base/result.h"
#include "process_group/group.h"

namespace theseus::pg {

// Stands in for a group until its first reconfiguration: every call fails.
std::shared_ptr<Group> unjoined_group(int size, int rank, double timeout);

// An id that the process of `member` serves. Equal labels give equal ids.
Result<UniqueId> id_served_by(const UniqueId& member, std::string_view label);

// Whether the process of `member` is known to have ended, because its host refuses a connection to it. Takes a fraction
// of a second at most. A host that does not answer proves nothing.
Result<bool> has_ended(const UniqueId& member);

}  // namespace theseus::pg
