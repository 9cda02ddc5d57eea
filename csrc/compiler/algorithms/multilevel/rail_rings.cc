#include "compiler/algorithms/multilevel/rail_rings.h"

#include <algorithm>
#include <iterator>
#include <map>
#include <string>
#include <utility>

#include "base/hash.h"
#include "compiler/algorithms/multilevel/arguments.h"
#include "compiler/algorithms/multilevel/ring_lanes.h"
#include "compiler/algorithms/multilevel/ring_timetable.h"
#include "schedule/places.h"

namespace theseus {
namespace {

constexpr double kNearEnough = 1.05;

// One half of a collective: the distribution that a timetable describes, or backwards the reduction.
class RailRingBuilder {
 public:
  // The half follows `earlier`, if there is one.
  RailRingBuilder(const Fabric& fabric, const RingLanes& lanes, int passes, bool reduces,
                  const RailRingBuilder* earlier)
      : fabric_(fabric),
        lanes_(lanes),
        timetable_(fabric, lanes, passes, earlier == nullptr ? 0 : passes * (fabric.hosts() - 1), reduces),
        passes_(passes),
        reduces_(reduces),
        first_round_(earlier == nullptr ? 0 : earlier->timetable_.rounds()) {}

  // Appends the transfers from and to `rank`, or all.
  void build(int rank, std::vector<Transfer>& transfers) {
    for (int host = 0; host < fabric_.hosts(); ++host) {
      const int own = rank == kAllRanks ? host : fabric_.host_of(rank);
      if (host != own && timetable_.host_after(host, 1) != own) continue;
      add_host(host);
      std::ranges::copy_if(of_host_, std::back_inserter(transfers), [rank](const Transfer& each) {
        return rank == kAllRanks || each.src == rank || each.dst == rank;
      });
    }
  }

 private:
  // In the direction of the distribution.
  struct Message {
    int from;
    int to;
    int16_t rail = 0;
    bool is_relay = false;

    auto operator<=>(const Message&) const = default;
  };
  // A column's hand-over, handing out and hop.
  static constexpr int kTurnsOfAColumn = 3;

  // The transfers inside the host, and those of the hop that follows it in the timetable.
  void add_host(int host) {
    of_host_.clear();
    taken_.clear();
    for (int pass = 0; pass < passes_; ++pass) {
      for (int place = 0; place < fabric_.hosts(); ++place) {
        for (int column = 0; column < lanes_.columns(); ++column) add_stop({host, column, pass, place});
      }
    }
  }

  void add_stop(const RingStop& stop) {
    const int home = lanes_.rank_of(stop.host, stop.column), entry = timetable_.entry(stop), chunk = chunk_of(stop);
    const auto [handed_out, sent_on] = timetable_.rounds_at(stop);
    if (entry != home) add({{entry, home, 0, true}}, chunk, timetable_.rounds_at(timetable_.before(stop)).sent_on + 1);
    std::vector<Message> messages;
    for (const int rank : fabric_.ranks_of(stop.host)) {
      if (rank != home && rank != entry) messages.push_back({home, rank});
    }
    if (!timetable_.is_last(stop)) {
      const RingHop hop = timetable_.hop_from(stop);
      const int next_home = lanes_.rank_of(timetable_.host_after(stop.host, 1), stop.column);
      const Message far{hop.from, hop.to, hop.rail, hop.from != home || hop.to != next_home};
      if (reduces_ && sent_on == handed_out) {
        messages.push_back(far);  // what arrives in one step is one fold
      } else {
        add({far}, chunk, sent_on);
      }
    }
    add(messages, chunk, handed_out);
  }

  // A rank's chunks are consecutive, and so are its columns.
  int chunk_of(const RingStop& stop) const {
    const int owner = timetable_.host_after(stop.host, -stop.place);
    if (lanes_.lacks_columns()) return (owner * passes_ + stop.pass) * lanes_.columns() + stop.column;
    const int of_a_rank = lanes_.columns() / static_cast<int>(fabric_.ranks_of(0).size());
    return (lanes_.rank_of(owner, stop.column) * passes_ + stop.pass) * of_a_rank + stop.column % of_a_rank;
  }

  // The messages share the first step of their round in which their connections have room. A connection takes a relay
  // beside its own message: in a step of its own, the relay would wait for all messages of the step before.
  void add(const std::vector<Message>& together, int chunk, int round) {
    int turn = 0;
    for (const Message& each : together) turn = std::max(turn, taken_[{round, each}]);
    const int in_time = first_round_ + (reduces_ ? timetable_.rounds() - 1 - round : round);
    const int step = in_time * kTurnsOfAColumn * lanes_.columns() + turn;
    for (const Message& each : together) {
      taken_[{round, each}] = turn + 1;
      of_host_.push_back(reduces_ ? Transfer{each.to, each.from, step, chunk, TransferOp::Reduce, each.rail}
                                  : Transfer{each.from, each.to, step, chunk, TransferOp::Copy, each.rail});
    }
  }

  const Fabric& fabric_;
  const RingLanes& lanes_;
  const RingTimetable timetable_;
  const int passes_;
  const bool reduces_;
  const int first_round_;
  std::map<std::pair<int, Message>, int> taken_;  // steps of each round
  std::vector<Transfer> of_host_;
};

std::vector<Transfer> transfers_of(Collective collective, const Fabric& fabric, const RingLanes& lanes, int passes,
                                   int rank) {
  std::vector<Transfer> transfers;
  RailRingBuilder first(fabric, lanes, passes, is_reducing(collective), nullptr);
  first.build(rank, transfers);
  if (collective == Collective::AllReduce) RailRingBuilder(fabric, lanes, passes, false, &first).build(rank, transfers);
  return transfers;
}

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
  // A detour through another rank adds rounds and steps, so fewer rings are better if they are about as fast.
  const std::optional<RingLanes> fewer = collective == Collective::AllReduce && !parsed->slow.empty()
                                             ? RingLanes::without_slow_lanes(fabric, ticks_of_a_pass)
                                             : std::nullopt;
  const auto is_worthwhile = [](const RingLanes& each) { return each.time() < kWorthwhileTime * each.time_at_home(); };
  const bool takes_fewer = fewer.has_value() && is_worthwhile(*fewer) && fewer->time() <= kNearEnough * detoured.time();
  const RingLanes& lanes = takes_fewer ? *fewer : detoured;
  if (!parsed->slow.empty() && !is_worthwhile(lanes)) {
    return Status::argument("rail_rings: this communicator has no slow NIC, or no faster way around it");
  }
  const int passes_taken = takes_fewer ? 1 : passes;
  // The name identifies the plan.
  const std::string suffix = "(" + std::to_string(hash_bytes(arguments.data(), arguments.size())) + ")";
  return Algorithm{.name = std::string(kRailRingsAlgorithm) + (arguments.empty() ? "" : suffix),
                   .collective = collective,
                   .ranks = summary.ranks,
                   .chunks = fabric.hosts() * passes_taken * lanes.columns(),
                   .transfers = transfers_of(collective, fabric, lanes, passes_taken, rank),
                   .separable = true,
                   .rank = rank,
                   .sends_first = true,
                   .most_far_connections = lanes.most_connections()};
}

}  // namespace theseus
