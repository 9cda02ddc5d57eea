#include "compiler/algorithms/multilevel/multilevel.h"

#include <algorithm>
#include <numeric>

#include "base/hash.h"
#include "compiler/algorithms/multilevel/arguments.h"
#include "compiler/algorithms/multilevel/host_tree.h"

namespace theseus {
namespace {

constexpr int kMaxDefaultChunks = 512;
// With fewer, the lag between two phases is shorter than the time that a few messages take.
constexpr int kChunksOfAConnection = 16;
// Every rank routes all messages of a plan up to this size, in each direction.
constexpr int64_t kMaxBalancedMessages = 1 << 19;
constexpr int64_t kMaxKeptTransfers = 1 << 24;
constexpr int kMaxRanksOfAHost = 252;
// A plan around slow NICs has to be predicted to take at most this part of an even split's time.
constexpr double kWorthwhileTime = 0.95;

constexpr int kPlanTicks = 1 << 13;         // from the first chunk to the last
constexpr int kLeadTicks = kPlanTicks / 8;  // a host prepares a message this long before it is due

// The steps of one tick. Arrivals from other hosts have one each: in a common step one thread block would fold them,
// and wait for the slowest. All are even, since lower() fuses transfers of consecutive steps.
constexpr int kToHubStep = 2 * HostTree::kMaxFanOut;  // and the next three, as a fold has at most 64 operands
constexpr int kToLocalsStep = kToHubStep + 8;
constexpr int kStepsOfATick = kToLocalsStep + 2;

int32_t step_at(int tick, int step) { return (tick + kLeadTicks) * kStepsOfATick + step; }
int tick_of(int64_t index, int64_t count) { return static_cast<int>(index * kPlanTicks / count); }

class MultilevelBuilder {
 public:
  MultilevelBuilder(Fabric& fabric, int ranks, int rank)
      : fabric_(fabric),
        ranks_(ranks),
        rank_(rank),
        own_host_(rank == kAllRanks ? -1 : fabric.host_of(rank)),
        ready_(ranks) {}

  void all_reduce(int chunks) {
    HostTree tree(fabric_, hosts_but(-1), HostTree::Load::BothWays);
    std::vector<size_t> led(fabric_.hosts());
    for (int chunk = 0; chunk < chunks; ++chunk) {
      const int host = tree.next();
      const int root = fabric_.ranks_of(host)[led[host]++ % fabric_.ranks_of(host).size()];
      const int complete = reduce(tree, chunk, root, tick_of(chunk, chunks));
      distribute(tree, chunk, root, complete);
    }
  }

  // ReduceScatter or AllGather: every rank is the root of its block's chunks.
  void blocks(int pieces, bool reduces) {
    HostTree tree(fabric_, hosts_but(-1), HostTree::Load::OneWay);
    size_t locals = 0;
    for (int host = 0; host < fabric_.hosts(); ++host) locals = std::max(locals, fabric_.ranks_of(host).size());
    const auto turns = static_cast<int>(locals) * pieces;
    for (int turn = 0; turn < turns; ++turn) {
      for (int host = 0; host < fabric_.hosts(); ++host) {
        if (turn % locals >= fabric_.ranks_of(host).size()) continue;
        const int root = fabric_.ranks_of(host)[turn % locals];
        const int chunk = root * pieces + turn / static_cast<int>(locals);
        const int tick = tick_of(int64_t{turn} * fabric_.hosts() + host, int64_t{turns} * fabric_.hosts());
        tree.rooted_at(host, turn);
        reduces ? (void)reduce(tree, chunk, root, tick) : distribute(tree, chunk, root, tick);
      }
    }
  }

  // The root's host sends each chunk once, to a host that distributes it to the rest.
  void broadcast(int chunks, int root) {
    const int home = fabric_.host_of(root);
    for (int chunk = 0; chunk < chunks; ++chunk) to_locals(root, chunk, tick_of(chunk, chunks) - kLeadTicks);
    if (fabric_.hosts() == 1) return;
    HostTree tree(fabric_, hosts_but(home), HostTree::Load::OneWay);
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
  std::vector<int> hosts_but(int left_out) const {
    std::vector<int> hosts(fabric_.hosts());
    std::iota(hosts.begin(), hosts.end(), 0);
    std::erase(hosts, left_out);
    return hosts;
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
    const int lane = fabric_.route(from, to, op == TransferOp::Reduce);
    const Transfer transfer{
        fabric_.gateway(from, lane, src), fabric_.gateway(to, lane, dst), step, chunk, op, fabric_.rail_of(lane)};
    add(transfer);
    return transfer;
  }

  // Every host adds up its ranks' parts and its children's at one rank, its hub: the gateway to its parent. Returns the
  // tick at which `root` has the sum.
  int reduce(const HostTree& tree, int chunk, int root, int tick) {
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
    return tick + (tree.levels() - 1) * lag_of(tree);
  }

  void to_hub(int hub, int chunk) {
    if (!keeps(fabric_.host_of(hub))) return;
    int local = 0;
    for (const int rank : fabric_.ranks_of(fabric_.host_of(hub))) {
      add({rank, hub, step_at(ready_[rank], kToHubStep + local++ / 63 * 2), chunk, TransferOp::Reduce, 0});
    }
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
  const int ranks_;
  const int rank_;
  const int own_host_;      // -1: all
  std::vector<int> ready_;  // by rank: the tick after which it has all that it is to add to the chunk at hand
  std::vector<Transfer> transfers_;
};

// The blocks that a collective's data consists of.
int64_t blocks_of(Collective collective, int ranks) {
  if (collective == Collective::AllReduce || collective == Collective::Broadcast) return 1;
  return collective == Collective::AllToAll ? int64_t{ranks} * ranks : ranks;
}

int chunks_for(const MultilevelArguments& arguments, const Fabric& fabric, int ranks) {
  const int chunks = arguments.chunks != 0
                         ? arguments.chunks
                         : std::min(kMaxDefaultChunks, 2 * std::max(ranks, fabric.hosts() * fabric.lanes()));
  const int connections = std::min(fabric.hosts(), HostTree::kMaxFanOut) * fabric.lanes();
  return std::max(chunks, std::min(arguments.finest, kChunksOfAConnection * connections));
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
  const int chunks = chunks_for(*parsed, fabric, ranks);
  const int pieces = blocks_of(collective, ranks) == 1 ? chunks : std::max(1, chunks / ranks);
  THESEUS_TRY(check_multilevel_size(fabric, collective, ranks, pieces, rank));

  const int crossings = collective == Collective::AllToAll ? 1 : fabric.hosts();  // of one chunk
  if (blocks_of(collective, ranks) * pieces * crossings > kMaxBalancedMessages) fabric.take_turns();
  MultilevelBuilder builder(fabric, ranks, rank);
  switch (collective) {
    case Collective::AllReduce: builder.all_reduce(pieces); break;
    case Collective::Broadcast: builder.broadcast(pieces, root); break;
    case Collective::AllToAll: builder.all_to_all(pieces); break;
    default: builder.blocks(pieces, collective == Collective::ReduceScatter);
  }
  if (!parsed->slow.empty() && fabric.time_over_even_split() > kWorthwhileTime) {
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
  algorithm.root = collective == Collective::Broadcast ? root : 0;
  algorithm.transfers = builder.take();
  algorithm.separable = true;
  algorithm.rank = rank;
  return algorithm;
}

}  // namespace theseus
