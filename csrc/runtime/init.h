// The ways in which a communicator joins: by a unique id, or as the child of another (split, shrink, grow), whose
// members first work out the id that they meet under. Each returns when the communicator is ready, or with the reason
// why not. Private to csrc/runtime.
#pragma once

#include <memory>
#include <optional>
#include <vector>

#include "base/clock.h"
#include "bootstrap/control/departures.h"
#include "hot_swap/succession.h"
#include "ranks/team.h"
#include "runtime/call_queue.h"
#include "runtime/communicator.h"

namespace theseus {

Generation generation_of(const Team& team);

// The members of a child, as their parent knows them. The rendezvous would wait in vain for one that has left.
struct ParentRanks {
  std::shared_ptr<Departures> departures;  // null: there is no parent, or it has one rank
  std::vector<int> members;
};
Status join(Communicator::Impl& impl, const UniqueId& unique_id, const Deadline& deadline,
            const ParentRanks& parent = {});

// In derive.cc. `turn`: null, or the place of the exchange in the parent's queue.
// With a negative `color`, the child only takes part in the exchange.
Status join_split(Communicator::Impl& child, Communicator::Impl& parent, QueueTurn* turn, int color, int key);
// Before join_shrink(), for shrinkShare: the real NCCL derives the child's communicator, if the parent has one.
Status share_with_survivors(Communicator::Impl& child, Communicator::Impl& parent, QueueTurn* turn,
                            const std::vector<int>& excluded);
Status join_shrink(Communicator::Impl& child, const Communicator::Impl& parent, const std::vector<int>& survivors,
                   int generation, bool is_stopped);
// `passed`: the id that this rank's caller gave. `created`: the one that the parent made here.
Status join_grow(Communicator::Impl& child, Communicator::Impl& parent, QueueTurn* turn,
                 const std::optional<UniqueId>& passed, const std::optional<UniqueId>& created);

}  // namespace theseus
