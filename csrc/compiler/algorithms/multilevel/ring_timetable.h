// In which round a chunk of `rail_rings` is at each host, on its way from its owner to all others. A reduction is the
// same backwards.
//
// A host's rank of the chunk's column, its home, always hands it out, so every rank does so at most once a round for
// each of its columns. Where a detour (ring_lanes.h) takes the NIC of another rank, that gateway only passes the chunk
// on, one round after it got it. So relays run beside the other chunks' rounds, and add no step in which all wait.
#pragma once

#include <cstdint>
#include <vector>

#include "compiler/algorithms/multilevel/fabric.h"
#include "compiler/algorithms/multilevel/ring_lanes.h"

namespace theseus {

// One chunk of each host and column makes a pass. `place`: the hops from its owner to `host`.
struct RingStop {
  int host;
  int column;
  int pass;
  int place;
};

// The message that takes a chunk to the next host.
struct RingHop {
  int from;
  int to;
  int16_t rail;
};

class RingTimetable {
 public:
  // `backwards`: for a reduction. The chunks then go against the ring, so that its messages follow it.
  // `first_tick`: of `lanes`. Both references outlive this.
  RingTimetable(const Fabric& fabric, const RingLanes& lanes, int passes, int first_tick, bool backwards);

  int rounds() const { return rounds_; }
  // The host that is so many hops further on the chunks' way.
  int host_after(int host, int hops) const;
  // The same chunk one hop earlier.
  RingStop before(const RingStop& stop) const {
    return {host_after(stop.host, -1), stop.column, stop.pass, stop.place - 1};
  }
  bool is_last(const RingStop& stop) const { return stop.place + 1 == fabric_.hosts(); }
  RingHop hop_from(const RingStop& stop) const;
  // The first rank of the host that has the chunk.
  int entry(const RingStop& stop) const;

  struct Rounds {
    int handed_out;
    int sent_on;
  };
  Rounds rounds_at(const RingStop& stop) const;

 private:
  void schedule_relays(int column);
  Rounds earliest(const RingStop& stop, const Rounds& previous) const;
  size_t index_of(const RingStop& stop) const;

  const Fabric& fabric_;
  const RingLanes& lanes_;
  const int passes_;
  const int first_tick_;
  const bool backwards_;
  int rounds_;
  bool has_relays_ = false;
  std::vector<std::vector<Rounds>> relayed_;  // by column and index_of(); empty: the column has no relay
};

}  // namespace theseus
