// The NICs of a communicator's hosts as lanes, and the load that a plan puts on them.
//
// Ranks of a host that have the same NICs form a group: one group if all share all NICs, one for each rank if every
// rank has its own. A lane is one rail of one group. A message between two hosts uses the same lane at both ends, and
// so stays on its rail. A rank outside the lane's group relays the message through one inside, the gateway.
//
// A sub-group may have too few ranks on a host to relay around a slow NIC. It then gets backup lanes as well: the
// host's NICs that belong to ranks outside the communicator. Those ranks need them too, so only messages to and from a
// host with a slow NIC take a backup lane, and only as many as spread the loss evenly over all of the host's NICs.
#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <span>
#include <vector>

#include "schedule/topology.h"

namespace theseus {

// A plan around slow NICs has to be predicted to take at most this part of an even split's time.
inline constexpr double kWorthwhileTime = 0.95;

class Fabric {
 public:
  // `slow`: the percentage of its speed that a NIC has left.
  Fabric(const Topology& topology, const std::map<NicId, int>& slow);

  int hosts() const { return static_cast<int>(hosts_.size()); }
  int lanes() const { return own_lanes_; }
  int lanes_with_backups() const { return lanes_; }
  bool has_slow_nic(int host) const { return hosts_[host].loss > 0; }
  const std::vector<int>& ranks_of(int host) const { return hosts_[host].ranks; }
  int host_of(int rank) const { return host_of_[rank]; }
  // The speed of a host's lanes that are worth using, in healthy NICs.
  double capacity(int host) const { return hosts_[host].capacity; }

  // The time of a message on a lane, where a healthy NIC takes 1. It is huge for a lane that should carry nothing.
  double cost(int host, int lane) const { return lane_[static_cast<size_t>(host) * lanes_ + lane].cost; }

  // The rail index of a lane, as its gateways count.
  int16_t rail_of(int lane) const {
    return static_cast<int16_t>(lane < own_lanes_ ? lane % rails_ : rails_ + lane - own_lanes_);
  }
  // The rank that serves the lane on this host: `preferred` if it is in the lane's group, else always the same one,
  // which keeps a rank's connections few.
  int gateway(int host, int lane, int preferred = -1) const;
  // Likewise among the ranks `first` to `last` of one host; -1: none of them is in the lane's group.
  int gateway_between(int first, int last, int lane) const;

  // Lets the lanes between two healthy hosts take turns, so that other hosts need not work them out. That balances them
  // well only if each pair has many messages, and leaves no lanes free for a host with a slow NIC.
  void take_turns() { in_turns_ = true; }
  // Books one message and returns its lane. Messages that are `reduced` on arrival come early in a plan and the others
  // late, so each kind is balanced by itself.
  int route(int from, int to, bool reduced);
  // The same, among the lanes whose element of `open` is true. At least one must be.
  int route(int from, int to, bool reduced, const std::vector<bool>& open);
  // Books a message to be reduced by a rank that serves `target_lane`, where the sender has no lane in common with it.
  // Returns the sender's lane, one that has one of its `gateways`. The message arrives on the rank's NIC of that rail.
  int route_across(int from, std::span<const int> gateways, int to, int target_lane);
  // The best lane for a message from each of `senders` to `host`, all reduced by that lane's element of `gateways`,
  // which is not -1. A lane of the rank `preferred` wins a tie. Nothing is booked.
  int lane_for_all(std::span<const int> senders, int host, std::span<const int> gateways, int preferred) const;
  // Books a message whose lane the caller does not need, as it is between two other hosts.
  void count(int from, int to, bool reduced) {
    takes_turns(from, to) ? (void)++messages_ : (void)route(from, to, reduced);
  }
  // The time of all booked messages, over what they would take spread evenly over all lanes whatever their speed.
  double time_over_even_split() const;

 private:
  struct Host {
    std::vector<int> ranks;
    std::vector<std::vector<int>> groups;
    std::vector<NicId> nics;  // by lane
    double loss = 0;          // of its own lanes, in healthy NICs
    std::vector<int> pairs;   // by receiving host: the place in pair_costs_, or -1. Empty until the host sends
    double capacity = 0;
    bool even = true;  // its own lanes are healthy and equally fast
  };
  // Times count messages at the speed of a healthy NIC.
  struct Lane {
    double speed = 1;
    double cost = 1;                 // of one message, as route() weighs it
    std::array<double, 2> out = {};  // sums of costs, by `reduced`
    std::array<double, 2> in = {};
  };
  bool takes_turns(int from, int to) const { return in_turns_ && hosts_[from].even && hosts_[to].even; }
  const std::vector<int>& group_of(const Host& host, int lane) const;
  template <class IsOpen>
  int book(int from, int to, bool reduced, IsOpen is_open);
  float* pair_costs(int from, int to);
  void choose_nics(Host& host, const Topology& topology, const std::map<NicId, int>& slow) const;
  void add_lanes(Host& host, double worst_loss, const std::map<NicId, int>& slow);

  const int rails_;
  int own_lanes_ = 0;  // of every host
  int lanes_ = 0;      // with the backup lanes, which come last
  std::vector<Host> hosts_;
  std::vector<int> host_of_;
  std::vector<Lane> lane_;         // [host * lanes_ + lane]
  std::vector<float> pair_costs_;  // of the messages between two hosts, by lane; or only their number
  double slowest_ = 1;             // of all NICs and lanes
  int64_t messages_ = 0;
  bool in_turns_ = false;
};

}  // namespace theseus
