#include "compiler/algorithms/multilevel/multilevel.h"

#include <algorithm>
#include <numeric>

#include "base/hash.h"
#include "compiler/algorithms/multilevel/arguments.h"
#include "compiler/algorithms/multilevel/host_tree.h"
#include "compiler/algorithms/multilevel/local_sums.h"
#include "compiler/algorithms/spread.h"
#include "schedule/places.h"

namespace theseus {
namespace {

constexpr int kMaxDefaultChunks = 512;
// With fewer, the lag between two phases is shorter than the time that a few messages take.
constexpr int kChunksOfAConnection = 16;
// Every rank routes all messages of a plan up to this size, in each direction.
constexpr int64_t kMaxBalancedMessages = 1 << 19;
constexpr int64_t kMaxKeptTransfers = 1 << 24;
constexpr int kMaxRanksOfAHost = 252;

constexpr int kPlanTicks = 1 << 13;         // from the first chunk to the last
constexpr int kLeadTicks = kPlanTicks / 8;  // a host prepares a message this long before it is due

// The steps of one tick. Arrivals from other hosts have one each: in a common step one thread block would fold them,
// and wait for the slowest. All are even, since lower() fuses transfers of consecutive steps.
constexpr int kToHubStep = 2 * HostTree::kMaxFanOut;  // and the next three, as a fold has at most 64 operands
// A sum in the fixed order is one fold. Its operands may first reach a relay, and it may then move inside its host.
constexpr int kToRelayStep = 0, kFoldStep = 2, kMoveStep = 4;
constexpr int kOperandsOfAStep = 63;  // and the sum so far
constexpr int kToLocalsStep = kToHubStep + 8;
constexpr int kStepsOfATick = kToLocalsStep + 2;

int32_t step_at(int tick, int step) { return (tick + kLeadTicks) * kStepsOfATick + step; }
int tick_of(int64_t index, int64_t count) { return static_cast<int>(index * kPlanTicks / count); }

class MultilevelBuilder {
 public:
  MultilevelBuilder(Fabric& fabric, const LocalSums& locals, FixedOrder order, int ranks, int rank)
      : fabric_(fabric),
        locals_(locals),
        order_(order),
        ranks_(ranks),
        rank_(rank),
        own_host_(rank == kAllRanks ? -1 : fabric.host_of(rank)),
        ready_(ranks),
        sums_(locals.size()),
        open_(fabric.lanes_with_backups()) {}

  void all_reduce(int chunks) {
    HostTree tree = tree_of_sums(HostTree::Load::BothWays);
    // A result crosses to each host once, however many local sums have come from there.
    const bool same_way_back = locals_.size() == fabric_.hosts();
    HostTree back = tree_of_hosts();
    std::vector<size_t> led(locals_.size());
    for (int chunk = 0; chunk < chunks; ++chunk) {
      const int leader = tree.next();
      const int root = locals_.ranks_of(leader)[led[leader]++ % locals_.ranks_of(leader).size()];
      const Sum sum = reduce(tree, chunk, root, tick_of(chunk, chunks));
      if (!same_way_back) back.rooted_at(host_of_sum(leader), chunk);
      distribute(same_way_back ? tree : back, chunk, sum.holder, sum.tick);
    }
  }

  // Reduce, always in the fixed order. The root's host would receive from all others if it added them up, so they take
  // turns at that and send it only the results. That does not pay for a single chunk, nor for a single other host.
  void reduce_to(int root, int chunks) {
    const int home = fabric_.host_of(root);
    const bool adds_at_home = chunks == 1 || fabric_.hosts() <= 2;
    HostTree tree = tree_of_sums(HostTree::Load::OneWay, home);
    for (int chunk = 0; chunk < chunks; ++chunk) {
      const std::vector<int>& ranks = adds_at_home ? fabric_.ranks_of(home) : locals_.ranks_of(tree.next());
      const int preferred = chunks == 1 ? root : ranks[chunk % ranks.size()];
      const int host = fabric_.host_of(preferred);
      if (adds_at_home) tree.rooted_at(locals_.sum_of(preferred), chunk);
      Sum sum = reduce_in_order(tree, chunk, preferred, tick_of(chunk, chunks));
      if (host != home) {
        const int due = sum.tick + lag_of(tree);
        open_lanes(host, home, [](int) { return true; });
        const int lane = fabric_.route(host, home, false, open_);
        const Transfer message = cross_on(lane, host, home, chunk, step_at(due, 0), TransferOp::Copy);
        move(sum, message.src, chunk);
        sum = {message.dst, due};
      }
      move(sum, root, chunk);
    }
  }

  // ReduceScatter or AllGather: every rank is the root of its block's chunks.
  void blocks(int pieces, bool reduces) {
    HostTree tree = tree_of_sums(HostTree::Load::OneWay);
    size_t locals = 0;
    for (int host = 0; host < fabric_.hosts(); ++host) locals = std::max(locals, fabric_.ranks_of(host).size());
    const auto turns = static_cast<int>(locals) * pieces;
    for (int turn = 0; turn < turns; ++turn) {
      for (int host = 0; host < fabric_.hosts(); ++host) {
        if (turn % locals >= fabric_.ranks_of(host).size()) continue;
        const int root = fabric_.ranks_of(host)[turn % locals];
        const int chunk = root * pieces + turn / static_cast<int>(locals);
        const int tick = tick_of(int64_t{turn} * fabric_.hosts() + host, int64_t{turns} * fabric_.hosts());
        tree.rooted_at(locals_.sum_of(root), turn);
        if (!reduces) {
          distribute(tree, chunk, root, tick);
        } else {
          move(reduce(tree, chunk, root, tick), root, chunk);
        }
      }
    }
  }

  // The root's host sends each chunk once, to a host that distributes it to the rest.
  void broadcast(int chunks, int root) {
    const int home = fabric_.host_of(root);
    for (int chunk = 0; chunk < chunks; ++chunk) to_locals(root, chunk, tick_of(chunk, chunks) - kLeadTicks);
    if (fabric_.hosts() == 1) return;
    HostTree tree = tree_of_hosts(home);
    for (int chunk = 0; chunk < chunks; ++chunk) {
      const int tick = tick_of(chunk, chunks);
      const int arrived_at = cross(home, tree.next(), chunk, step_at(tick, 0), TransferOp::Copy).dst;
      distribute(tree, chunk, arrived_at, tick);
    }
  }

  void all_to_all(int pieces) {
    for (int turn = 0; turn < pieces * (ranks_ - 1); ++turn) {
      // Shifts are taken out of order, so that the messages of a pair of hosts are spread over time.
      const int shift = shift_at(turn % (ranks_ - 1));
      const int tick = tick_of(turn, int64_t{pieces} * (ranks_ - 1));
      for (int src = 0; src < ranks_; ++src) {
        const int dst = (src + shift) % ranks_;
        exchange(src, dst, (src * ranks_ + dst) * pieces + turn / (ranks_ - 1), tick);
      }
    }
  }

  std::vector<Transfer> take() { return std::move(transfers_); }

 private:
  // What has been added up of the chunk at hand: where, by when, and the lowest rank that is part of it.
  struct Sum {
    int holder = -1;  // -1: the ranks of the local sum have not been added yet
    int tick = 0;
    int lowest = -1;
  };
  struct Way {
    int src, dst;
    int16_t rail;
  };

  int host_of_sum(int sum) const { return fabric_.host_of(locals_.ranks_of(sum)[0]); }
  HostTree tree_of_sums(HostTree::Load load, int spared_host = -1) const {
    std::vector<HostTree::Host> sums(locals_.size());
    for (int sum = 0; sum < locals_.size(); ++sum) {
      sums[sum] = {sum, fabric_.capacity(host_of_sum(sum)), locals_.weight(sum), host_of_sum(sum) == spared_host};
    }
    const bool ordered = order_ != FixedOrder::None;
    return {std::move(sums), ordered ? locals_.groups() : group_hosts(locals_.size(), HostTree::kMaxFanOut), load};
  }
  HostTree tree_of_hosts(int left_out = -1) const {
    std::vector<HostTree::Host> hosts;
    for (int host = 0; host < fabric_.hosts(); ++host) {
      if (host != left_out) hosts.push_back({host, fabric_.capacity(host)});
    }
    std::vector<HostGroup> groups = group_hosts(static_cast<int>(hosts.size()), HostTree::kMaxFanOut);
    return {std::move(hosts), std::move(groups), HostTree::Load::OneWay};
  }
  bool keeps(int host) const { return own_host_ < 0 || host == own_host_; }
  static int lag_of(const HostTree& tree) { return kPlanTicks / (4 + 4 * tree.levels()); }

  int shift_at(int turn) const {
    int stride = (ranks_ - 1) * 5 / 8;
    while (std::gcd(stride, ranks_ - 1) != 1) ++stride;
    return 1 + static_cast<int>(int64_t{turn} * stride % (ranks_ - 1));
  }

  void add(const Transfer& transfer) {
    const bool own = rank_ == kAllRanks || transfer.src == rank_ || transfer.dst == rank_;
    if (own && transfer.src != transfer.dst) transfers_.push_back(transfer);
  }

  // One message between two hosts, from gateway to gateway. `src` and `dst` are their own gateways if they can be.
  Transfer cross(int from, int to, int chunk, int32_t step, TransferOp op, int src = -1, int dst = -1) {
    return cross_on(fabric_.route(from, to, op == TransferOp::Reduce), from, to, chunk, step, op, src, dst);
  }
  Transfer cross_on(int lane, int from, int to, int chunk, int32_t step, TransferOp op, int src = -1, int dst = -1) {
    const Transfer transfer{
        fabric_.gateway(from, lane, src), fabric_.gateway(to, lane, dst), step, chunk, op, fabric_.rail_of(lane)};
    add(transfer);
    return transfer;
  }

  // Every host adds up its ranks' parts and its children's at one rank, its hub: the gateway to its parent.
  Sum reduce(const HostTree& tree, int chunk, int root, int tick) {
    if (order_ != FixedOrder::None) return reduce_in_order(tree, chunk, root, tick);
    for (int host = 0; host < fabric_.hosts(); ++host) {
      if (!keeps(host)) continue;
      for (const int rank : fabric_.ranks_of(host)) ready_[rank] = tick - kLeadTicks;
    }
    for (const HostTree::Edge& edge : tree.edges()) {
      if (!keeps(edge.child) && !keeps(edge.parent)) {
        fabric_.count(edge.child, edge.parent, true);
        continue;
      }
      const int due = tick + edge.level * lag_of(tree);
      const Transfer message =
          cross(edge.child, edge.parent, chunk, step_at(due, 2 * edge.position), TransferOp::Reduce);
      ready_[message.dst] = due;
      to_hub(message.src, chunk);
    }
    to_hub(root, chunk);
    return {root, tick + (tree.levels() - 1) * lag_of(tree)};
  }

  void to_hub(int hub, int chunk) {
    if (!keeps(fabric_.host_of(hub))) return;
    int local = 0;
    for (const int rank : fabric_.ranks_of(fabric_.host_of(hub))) {
      add({rank, hub, step_at(ready_[rank], kToHubStep + local++ / kOperandsOfAStep * 2), chunk, TransferOp::Reduce,
           0});
    }
  }

  // The sum ends among the ranks of the tree's root, and at its rank `preferred` if that costs no time.
  Sum reduce_in_order(const HostTree& tree, int chunk, int preferred, int tick) {
    for (int sum = 0; sum < locals_.size(); ++sum) sums_[sum] = {-1, tick - kLeadTicks, locals_.ranks_of(sum)[0]};
    const std::vector<HostTree::Edge>& edges = tree.edges();
    for (size_t next = 0; next < edges.size();) {
      const HostTree::Edge& first = edges[next];
      children_.clear();
      do {
        children_.push_back(edges[next++].child);
      } while (next < edges.size() && edges[next].position > 1);
      add_children(first.parent, chunk, preferred, tick + first.level * lag_of(tree));
    }
    const int root = locals_.sum_of(preferred);
    if (edges.empty()) bring_sum(root, preferred, chunk);
    return {sums_[root].holder, edges.empty() ? tick : sums_[root].tick};
  }

  // One fold at one rank, the hub, adds the sums of children_ and the parent's own.
  void add_children(int parent, int chunk, int preferred, int due) {
    const int to = host_of_sum(parent);
    senders_.clear();
    for (const int child : children_) {
      if (host_of_sum(child) != to) senders_.push_back(host_of_sum(child));
    }
    fold_lane_ = fabric_.lane_for_all(senders_, to, locals_.gateways(parent), preferred);
    const int hub = locals_.gateways(parent)[fold_lane_];
    bring_sum(parent, hub, chunk);
    relays_.clear();
    for (const int child : children_) {
      const auto [src, dst, rail] = way_between(child, hub, chunk);
      const int lowest = sums_[child].lowest;
      bring_sum(child, src, chunk);
      if (dst == hub) {
        add({src, hub, step_at(due, kFoldStep), chunk, TransferOp::Reduce, rail, lowest});
      } else {
        add({src, dst, step_at(due, kToRelayStep), chunk, TransferOp::Copy, rail, lowest});
        add({dst, hub, step_at(due, kFoldStep), chunk, TransferOp::Reduce, 0, lowest});
        relays_.push_back(dst);
      }
      sums_[parent].lowest = std::min(sums_[parent].lowest, lowest);
    }
    sums_[parent].tick = due;
  }

  // Books the message that takes a child's sum to `hub`, or to a relay beside it.
  Way way_between(int child, int hub, int chunk) {
    const int from = host_of_sum(child), to = fabric_.host_of(hub);
    const std::vector<int>& ranks = locals_.ranks_of(child);
    if (from == to) return {sums_[child].holder >= 0 ? sums_[child].holder : ranks[chunk % ranks.size()], hub, 0};
    const std::span<const int> gateways = locals_.gateways(child);
    open_lanes(from, to, [&](int lane) { return way_to(hub, lane) >= 0; });
    for (size_t lane = 0; lane < open_.size(); ++lane) open_[lane] = open_[lane] && gateways[lane] >= 0;
    if (std::ranges::count(open_, true) == 0) {
      const int lane = fabric_.route_across(from, gateways, to, fold_lane_);
      return {gateways[lane], hub, fabric_.rail_of(lane)};
    }
    const int lane = fabric_.route(from, to, true, open_);
    return {gateways[lane], way_to(hub, lane), fabric_.rail_of(lane)};
  }

  // Between healthy hosts, the messages of a fold share one lane, so that no lane waits for another. Other messages may
  // take any lane that `is_open`.
  template <class IsOpen>
  void open_lanes(int from, int to, IsOpen is_open) {
    const bool is_slow = fabric_.has_slow_nic(from) || fabric_.has_slow_nic(to);
    for (int lane = 0; lane < fabric_.lanes_with_backups(); ++lane)
      open_[lane] = is_slow ? is_open(lane) : lane == fold_lane_;
  }

  // The rank that takes an operand for `hub` from a lane; -1: none can. The usual gateway keeps connections few, but a
  // rank holds one value of a chunk, and so can relay only one operand of a fold.
  int way_to(int hub, int lane) const {
    const int gateway = locals_.gateways(locals_.sum_of(hub))[lane];
    if (std::ranges::count(relays_, gateway) == 0) return gateway;
    return fabric_.gateway(fabric_.host_of(hub), lane, hub) == hub ? hub : -1;
  }

  // Afterwards `rank`, one of the local sum's, holds what these have added up.
  void bring_sum(int local_sum, int rank, int chunk) {
    Sum& sum = sums_[local_sum];
    if (sum.holder >= 0) {
      move(sum, rank, chunk);
    } else if (keeps(fabric_.host_of(rank))) {
      add_locals(locals_.ranks_of(local_sum), rank, chunk, sum.tick);
    }
    sum.holder = rank;
  }

  // With more ranks than one fold takes, the first rank adds those that come before the fold that `hub` is part of.
  // The tree order needs no such care, since its folds are split anyway.
  void add_locals(const std::vector<int>& ranks, int hub, int chunk, int tick) {
    const int width = order_ == FixedOrder::Tree ? kMaxRanksOfAHost : kOperandsOfAStep;
    const auto hubs_fold = static_cast<int>(std::ranges::find(ranks, hub) - ranks.begin()) / width;
    const auto step_of = [&](int fold) { return step_at(tick, kToHubStep + 2 * fold); };
    for (int local = 0; local < static_cast<int>(ranks.size()); ++local) {
      const int fold = local / width;
      add({ranks[local], fold < hubs_fold ? ranks[0] : hub, step_of(fold), chunk, TransferOp::Reduce, 0, ranks[local]});
    }
    if (hubs_fold > 0) add({ranks[0], hub, step_of(hubs_fold), chunk, TransferOp::Reduce, 0, ranks[0]});
  }

  void move(const Sum& sum, int rank, int chunk) {
    add({sum.holder, rank, step_at(sum.tick, kMoveStep), chunk, TransferOp::Copy, 0, sum.lowest});
  }

  // `root` has the chunk at `tick`. Each host gives it to all its ranks, so that any of them can send it on.
  void distribute(const HostTree& tree, int chunk, int root, int tick) {
    to_locals(root, chunk, tick);
    for (auto edge = tree.edges().rbegin(); edge != tree.edges().rend(); ++edge) {
      if (!keeps(edge->child) && !keeps(edge->parent)) {
        fabric_.count(edge->parent, edge->child, false);
        continue;
      }
      const int due = tick + (tree.levels() - edge->level) * lag_of(tree);
      to_locals(cross(edge->parent, edge->child, chunk, step_at(due, 0), TransferOp::Copy).dst, chunk, due);
    }
  }

  void to_locals(int holder, int chunk, int tick) {
    if (!keeps(fabric_.host_of(holder))) return;
    for (const int rank : fabric_.ranks_of(fabric_.host_of(holder))) {
      add({holder, rank, step_at(tick, kToLocalsStep), chunk, TransferOp::Copy, 0});
    }
  }

  void exchange(int src, int dst, int chunk, int tick) {
    const int from = fabric_.host_of(src), to = fabric_.host_of(dst);
    if (from == to) return add({src, dst, step_at(tick, 0), chunk, TransferOp::Copy, 0});
    if (!keeps(from) && !keeps(to)) return fabric_.count(from, to, false);
    const Transfer message = cross(from, to, chunk, step_at(tick, 0), TransferOp::Copy, src, dst);
    add({src, message.src, step_at(tick - kLeadTicks, 0), chunk, TransferOp::Copy, 0});
    add({message.dst, dst, step_at(tick, kToLocalsStep), chunk, TransferOp::Copy, 0});
  }

  Fabric& fabric_;
  const LocalSums& locals_;
  const FixedOrder order_;
  const int ranks_;
  const int rank_;
  const int own_host_;      // -1: all
  std::vector<int> ready_;  // by rank: the tick after which it has all that it is to add to the chunk at hand
  std::vector<Sum> sums_;   // by local sum
  // Of the fold at hand.
  int fold_lane_ = 0;
  std::vector<int> children_;
  std::vector<int> senders_;  // the children's hosts, but for the hub's
  std::vector<int> relays_;
  std::vector<bool> open_;  // by lane
  std::vector<Transfer> transfers_;
};

// The blocks that a collective's data consists of.
int64_t blocks_of(Collective collective, int ranks) {
  if (collective == Collective::AllReduce || is_rooted(collective)) return 1;
  return collective == Collective::AllToAll ? int64_t{ranks} * ranks : ranks;
}

int chunks_for(const MultilevelArguments& arguments, const Fabric& fabric, int ranks) {
  const int chunks = arguments.chunks != 0
                         ? arguments.chunks
                         : std::min(kMaxDefaultChunks, 2 * std::max(ranks, fabric.hosts() * fabric.lanes()));
  const int connections = std::min(fabric.hosts(), HostTree::kMaxFanOut) * fabric.lanes();
  return std::max(chunks, std::min(arguments.finest, kChunksOfAConnection * connections));
}

// The pieces of a block in the fixed order. There the operands of a chunk share a lane, so each host that adds needs
// equally many chunks for each of its lanes.
int even_over_lanes(int pieces, const Fabric& fabric, Collective collective) {
  int unit = 0;
  if (collective == Collective::ReduceScatter) {
    for (int host = 0; host < fabric.hosts(); ++host)
      unit = std::gcd(unit, static_cast<int>(fabric.ranks_of(host).size()));
    unit = pieces_per_rank(unit, fabric.lanes());
  } else if (pieces > 1) {
    const int spared = collective == Collective::Reduce ? 1 : 0;
    const int hosts = fabric.hosts() <= kMaxHostsInOneSum ? fabric.hosts() - spared : kMaxHostsInAGroup;
    unit = std::min(hosts * fabric.lanes(), MultilevelArguments::kMaxChunks);
  }
  return unit == 0 || fabric.hosts() == 1 ? pieces : (pieces + unit - 1) / unit * unit;
}

Status check_multilevel_size(const Fabric& fabric, Collective collective, int ranks, int pieces, int rank) {
  for (int host = 0; host < fabric.hosts(); ++host) {
    if (fabric.ranks_of(host).size() <= kMaxRanksOfAHost) continue;
    return Status::argument("multilevel takes at most " + std::to_string(kMaxRanksOfAHost) + " ranks a host");
  }
  const int64_t chunks = blocks_of(collective, ranks) * pieces;
  const bool per_chunk = rank != kAllRanks || collective == Collective::AllToAll;
  if (chunks * (per_chunk ? 3 : ranks) <= kMaxKeptTransfers) return {};
  return Status::argument(std::string("multilevel: ") + name_of(collective) + " of " + std::to_string(ranks) +
                          " ranks has too many transfers to be built" + (per_chunk ? "" : " for all ranks at once"));
}

}  // namespace

Result<Algorithm> multilevel(std::string_view arguments, Collective collective, const Topology& topology, int root,
                             int rank) {
  const Result<MultilevelArguments> parsed = parse_multilevel(arguments);
  if (!parsed.ok()) return parsed.status();
  Fabric fabric(topology, parsed->slow);
  const auto ranks = static_cast<int>(topology.host_of_rank.size());
  FixedOrder order = is_reducing(collective) ? topology.fixed_order : FixedOrder::None;
  if (collective == Collective::Reduce && order == FixedOrder::None) order = FixedOrder::ByHost;
  const bool ordered = order != FixedOrder::None;
  const int chunks = chunks_for(*parsed, fabric, ranks);
  int pieces = blocks_of(collective, ranks) == 1 ? chunks : std::max(1, chunks / ranks);
  if (ordered) pieces = even_over_lanes(pieces, fabric, collective);
  THESEUS_TRY(check_multilevel_size(fabric, collective, ranks, pieces, rank));

  const int crossings = collective == Collective::AllToAll ? 1 : fabric.hosts();  // of one chunk
  // A hub is chosen by the load of the lanes, so with hubs every rank must book all messages.
  if (!ordered && blocks_of(collective, ranks) * pieces * crossings > kMaxBalancedMessages) fabric.take_turns();
  const LocalSums locals(fabric, order, topology.host_of_rank);
  MultilevelBuilder builder(fabric, locals, order, ranks, rank);
  switch (collective) {
    case Collective::AllReduce: builder.all_reduce(pieces); break;
    case Collective::Reduce: builder.reduce_to(root, pieces); break;
    case Collective::Broadcast: builder.broadcast(pieces, root); break;
    case Collective::AllToAll: builder.all_to_all(pieces); break;
    default: builder.blocks(pieces, collective == Collective::ReduceScatter);
  }
  // A schedule for any root is accepted on its plan for root 0. Other roots are built at their first call, which must
  // not fail.
  const bool may_refuse = !parsed->slow.empty() && (!is_rooted(collective) || root == 0);
  if (may_refuse && fabric.time_over_even_split() > kWorthwhileTime) {
    return Status::argument("multilevel: this communicator has no slow NIC, or no faster way around it");
  }
  Algorithm algorithm;
  // The name identifies the plan.
  algorithm.name = arguments.empty()
                       ? "multilevel"
                       : "multilevel(" + std::to_string(hash_bytes(arguments.data(), arguments.size())) + ")";
  algorithm.collective = collective;
  algorithm.ranks = ranks;
  algorithm.chunks = static_cast<int>(blocks_of(collective, ranks)) * pieces;
  algorithm.root = is_rooted(collective) ? root : 0;
  algorithm.transfers = builder.take();
  algorithm.separable = true;
  algorithm.rank = rank;
  int far_peers = locals.size() > fabric.hosts() ? ranks - 1 : fabric.hosts() - 1;
  if (collective == Collective::AllToAll) far_peers = ranks - ranks / fabric.hosts();
  algorithm.most_far_connections = 2 * far_peers * (parsed->slow.empty() ? topology.rails : topology.all_rails());
  return algorithm;
}

}  // namespace theseus
