// Which lane (fabric.h) each message of `rail_rings` takes from one host to the next.
//
// In every tick a host sends one message for each column. A column has a home lane, at one of the host's ranks. Between
// two healthy hosts its messages all take that lane. Beside a slow NIC, the lanes take turns in carrying its share.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "compiler/algorithms/multilevel/fabric.h"

namespace theseus {

class RingLanes {
 public:
  // For `ticks` messages of each column on each hop. All hosts have the same number of ranks. `fabric` outlives this.
  RingLanes(const Fabric& fabric, int ticks);

  // The same without the columns of slow lanes, which no host then uses. Only for a collective whose chunks have no
  // owners. Nothing if none is left, or if a detour passes through no other rank anyway.
  static std::optional<RingLanes> without_slow_lanes(const Fabric& fabric, int ticks);

  int columns() const { return static_cast<int>(home_.size()); }
  bool lacks_columns() const { return lacks_columns_; }
  // The rank of a host that the column belongs to.
  int rank_of(int host, int column) const { return fabric_.ranks_of(host)[local_rank_[column]]; }
  // Of the message from `host` to the next.
  int lane(int host, int tick, int column) const {
    return detours_[host].empty() ? home_[column] : detours_[host][static_cast<size_t>(tick) * home_.size() + column];
  }
  // The rank that has that lane on one of the two hosts.
  int gateway(int host, int lane, int column) const { return fabric_.gateway(host, lane, rank_of(host, column)); }
  // Whether any message of the column takes a NIC of another rank than its own.
  bool has_relays(int column) const;

  // Of the slowest lane, for one tick, in messages of a healthy NIC; and the same if all kept to their home lanes.
  double time() const { return time_; }
  double time_at_home() const { return time_at_home_; }
  // The most that a rank has with other hosts, over both directions.
  int most_connections() const;

 private:
  void choose_homes();
  void route(int host);
  int next_of(int host) const { return (host + 1) % fabric_.hosts(); }

  const Fabric& fabric_;
  const int ticks_;
  std::vector<int> local_rank_;                // by column
  std::vector<int> home_;                      // by column
  std::vector<std::vector<int16_t>> detours_;  // by host: [tick * columns + column]; empty: the hop is healthy
  bool lacks_columns_ = false;
  double time_ = 0;
  double time_at_home_ = 0;
};

}  // namespace theseus
