#include "compiler/algorithms/multilevel/rail_rings.h"

#include <algorithm>
#include <map>
#include <string>
#include <tuple>

#include "base/hash.h"
#include "compiler/algorithms/multilevel/arguments.h"
#include "compiler/algorithms/multilevel/ring_lanes.h"

namespace theseus {
namespace {

constexpr double kNearEnough = 1.05;

// Each pass takes one chunk of every host and column round the ring. In round r of its reduction, a chunk is at the
// host r + 1 after its owner; in round r of its distribution, at the host r after it.
class RailRingBuilder {
 public:
  RailRingBuilder(const Fabric& fabric, const RingLanes& lanes, Collective collective, int passes, int rank)
      : fabric_(fabric),
        lanes_(lanes),
        hosts_(fabric.hosts()),
        passes_(passes),
        rank_(rank),
        reduces_(is_reducing(collective)),
        spreads_(collective != Collective::ReduceScatter) {}

  int chunks() const { return hosts_ * passes_ * lanes_.columns(); }

  // The transfers that end on `host`.
  void add_arrivals(int host) {
    for (int pass = 0; pass < passes_; ++pass) {
      for (int round = 0; reduces_ && round < hosts_; ++round) reduce(host, pass, round);
      for (int round = 0; spreads_ && round < hosts_; ++round) spread(host, pass, round);
    }
  }
  std::vector<Transfer> take() { return std::move(transfers_); }

 private:
  // A round has two phases. What a detour needs comes in the first.
  enum class Phase : uint8_t { Early, Main };

  int host_at(int position) const { return (position % hosts_ + hosts_) % hosts_; }
  int rounds_of_a_pass() const { return (reduces_ && spreads_ ? 2 : 1) * hosts_; }
  // Each hop is idle in the last round of a half.
  int tick_of(int pass, int round) const {
    return (pass * rounds_of_a_pass() + round) / hosts_ * (hosts_ - 1) + round % hosts_;
  }
  // A rank's chunks are consecutive, and so are its columns.
  int chunk_of(int owner, int pass, int column) const {
    const auto ranks = static_cast<int>(fabric_.ranks_of(0).size());
    if (lanes_.lacks_columns()) return (owner * passes_ + pass) * lanes_.columns() + column;
    const int of_a_rank = lanes_.columns() / ranks;
    return (lanes_.rank_of(owner, column) * passes_ + pass) * of_a_rank + column % of_a_rank;
  }

  // The message that leaves `host` after this round of the pass.
  Transfer hop(int host, int pass, int round, int column) const {
    const int lane = lanes_.lane(host, tick_of(pass, round), column);
    return {lanes_.gateway(host, lane, column),
            lanes_.gateway(host_at(host + 1), lane, column),
            0,
            0,
            TransferOp::Copy,
            fabric_.rail_of(lane)};
  }
  // Where `host` adds up a chunk in this round of the reduction.
  int hub_of(int host, int pass, int round, int column) const {
    if (round + 1 < hosts_) return hop(host, pass, round, column).src;
    return spreads_ && hosts_ > 1 ? hop(host, pass, hosts_, column).src : lanes_.rank_of(host, column);
  }

  void reduce(int host, int pass, int round) {
    taken_.clear();
    for (int column = 0; column < lanes_.columns(); ++column) {
      const int chunk = chunk_of(host_at(host - 1 - round), pass, column), hub = hub_of(host, pass, round, column);
      std::vector<Transfer> fold;
      for (const int rank : fabric_.ranks_of(host)) {
        if (rank != hub) fold.push_back({rank, hub, 0, 0, TransferOp::Copy, 0});
      }
      if (round > 0) {
        const Transfer arriving = hop(host_at(host - 1), pass, round - 1, column);
        arriving.dst == hub ? fold.push_back(arriving)
                            : add({arriving}, chunk, TransferOp::Reduce, pass, round, Phase::Early);
      }
      add(fold, chunk, TransferOp::Reduce, pass, round, Phase::Main);
    }
  }

  // A host hands out the chunk that it has, and gets the one for the next round.
  void spread(int host, int pass, int place) {
    const int round = (reduces_ ? hosts_ : 0) + place;
    const bool is_last = place + 1 == hosts_;
    taken_.clear();
    for (int column = 0; column < lanes_.columns(); ++column) {
      const int holder = place > 0  ? hop(host_at(host - 1), pass, round - 1, column).dst
                         : reduces_ ? hub_of(host, pass, hosts_ - 1, column)
                                    : lanes_.rank_of(host, column);
      std::vector<Transfer> copies;
      for (const int rank : fabric_.ranks_of(host)) {
        if (rank != holder) copies.push_back({holder, rank, 0, 0, TransferOp::Copy, 0});
      }
      const bool is_relayed = !is_last && hop(host, pass, round, column).src != holder;
      add(copies, chunk_of(host_at(host - place), pass, column), TransferOp::Copy, pass, round,
          is_relayed ? Phase::Early : Phase::Main);
      if (is_last) continue;
      add({hop(host_at(host - 1), pass, round, column)}, chunk_of(host_at(host - 1 - place), pass, column),
          TransferOp::Copy, pass, round, Phase::Main);
    }
  }

  // The transfers share the first step of their phase in which none of their connections has a message yet.
  void add(const std::vector<Transfer>& together, int chunk, TransferOp op, int pass, int round, Phase phase) {
    const auto taken = [&](const Transfer& each) -> int& { return taken_[{phase, each.src, each.dst, each.rail}]; };
    int turn = 0;
    for (const Transfer& each : together) turn = std::max(turn, taken(each));
    const int step = ((pass * rounds_of_a_pass() + round) * 2 + static_cast<int>(phase)) * lanes_.columns() + turn;
    for (const Transfer& each : together) {
      taken(each) = turn + 1;
      if (rank_ == kAllRanks || each.src == rank_ || each.dst == rank_) {
        transfers_.push_back({each.src, each.dst, step, chunk, op, each.rail});
      }
    }
  }

  const Fabric& fabric_;
  const RingLanes& lanes_;
  const int hosts_;
  const int passes_;
  const int rank_;
  const bool reduces_;
  const bool spreads_;
  std::map<std::tuple<Phase, int, int, int>, int> taken_;  // steps of the round at hand, by connection
  std::vector<Transfer> transfers_;
};

// A slow NIC's share divides evenly among the other lanes only if a hop has enough messages. More passes make them
// shorter and add steps, so the fewest that come near the best are taken.
int passes_for(const Fabric& fabric, int ticks_of_a_pass) {
  constexpr int kEnoughTicks = 12;
  std::vector<double> times;
  for (int ticks = ticks_of_a_pass; ticks > 0 && (times.empty() || ticks <= kEnoughTicks); ticks += ticks_of_a_pass) {
    times.push_back(RingLanes(fabric, ticks).time());
  }
  const auto is_near = [&](double time) { return time <= kNearEnough * std::ranges::min(times); };
  return 1 + static_cast<int>(std::ranges::find_if(times, is_near) - times.begin());
}

}  // namespace

Result<Algorithm> rail_rings(std::string_view arguments, Collective collective, const Topology& topology, int rank) {
  const Result<MultilevelArguments> parsed = parse_multilevel(arguments);
  if (!parsed.ok()) return parsed.status();
  const TopologySummary summary = summary_of(topology);
  if (summary.ranks_per_host == 0 ||
      (summary.hosts > 1 && is_reducing(collective) && summary.ranks_per_host > kMostRanksOfARailRingHost)) {
    return Status::argument("rail_rings needs the same number of ranks on every host, and at most " +
                            std::to_string(kMostRanksOfARailRingHost));
  }
  const Fabric fabric(topology, parsed->slow);
  const int ticks_of_a_pass = (collective == Collective::AllReduce ? 2 : 1) * (fabric.hosts() - 1);
  const int passes = passes_for(fabric, ticks_of_a_pass);
  const RingLanes detoured(fabric, passes * ticks_of_a_pass);
  // A detour through another rank adds a step to each round, so fewer rings are better if they are about as fast.
  const std::optional<RingLanes> fewer = collective == Collective::AllReduce && !parsed->slow.empty()
                                             ? RingLanes::without_slow_lanes(fabric, ticks_of_a_pass)
                                             : std::nullopt;
  const auto is_worthwhile = [](const RingLanes& each) { return each.time() < kWorthwhileTime * each.time_at_home(); };
  const bool takes_fewer = fewer.has_value() && is_worthwhile(*fewer) && fewer->time() <= kNearEnough * detoured.time();
  const RingLanes& lanes = takes_fewer ? *fewer : detoured;
  if (!parsed->slow.empty() && !is_worthwhile(lanes)) {
    return Status::argument("rail_rings: this communicator has no slow NIC, or no faster way around it");
  }
  RailRingBuilder builder(fabric, lanes, collective, takes_fewer ? 1 : passes, rank);
  for (int host = 0; host < fabric.hosts(); ++host) {
    const int own = rank == kAllRanks ? host : fabric.host_of(rank);
    if (host == own || host == (own + 1) % fabric.hosts()) builder.add_arrivals(host);
  }
  // The name identifies the plan.
  const std::string suffix = "(" + std::to_string(hash_bytes(arguments.data(), arguments.size())) + ")";
  return Algorithm{.name = std::string(kRailRingsAlgorithm) + (arguments.empty() ? "" : suffix),
                   .collective = collective,
                   .ranks = summary.ranks,
                   .chunks = builder.chunks(),
                   .transfers = builder.take(),
                   .separable = true,
                   .rank = rank,
                   .lockstep = true,
                   .most_far_connections = lanes.most_connections()};
}

}  // namespace theseus
