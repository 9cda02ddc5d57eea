// Plans for GPUs on several hosts.
#include "compiler/sliced.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <map>
#include <numeric>
#include <random>
#include <sstream>

#include "compiler/algorithms/registry.h"
#include "compiler/codegen/flatten.h"
#include "compiler/verify/verify.h"

namespace theseus::sliced_test {
namespace {

constexpr Collective kRingCollectives[] = {Collective::AllReduce, Collective::AllGather, Collective::ReduceScatter};

// NICs are numbered host * 100 + their place. Each rank has `rails` of its own, and reaches the next `backups`.
Topology own_nics(int hosts, int per_host, int rails = 1, int backups = 0) {
  Topology topology = uniform_hosts(hosts, per_host, rails);
  topology.backup_rails = backups;
  for (int rank = 0; rank < hosts * per_host; ++rank) {
    for (int rail = 0; rail < rails + backups; ++rail)
      topology.nics.push_back(rank / per_host * 100 + rank % per_host * rails + rail);
  }
  return topology;
}

std::string around(const std::map<NicId, int>& slow) {
  std::ostringstream name;
  name << "rail_rings:slow=";
  for (const auto& [nic, percent] : slow) name << std::hex << nic << ":" << std::dec << percent << ",";
  return name.str();
}

int far_connections(const RankPlan& part, const Topology& topology) {
  return static_cast<int>(std::ranges::count_if(part.connections, [&](const Connection& each) {
    return topology.host_of_rank[each.peer] != topology.host_of_rank[part.rank];
  }));
}

// The whole plan is proven, and each rank builds exactly its part of it.
void expect_right(const std::string& name, Collective collective, const Topology& topology, const Plan& whole) {
  const Status verified = verify(whole, {.slots = 2, .equal_bits = false});
  ASSERT_TRUE(verified.ok()) << verified.message();
  for (const RankPlan& part : whole.rank_plans) {
    ASSERT_LE(part.thread_blocks.size(), 1U);
    EXPECT_LE(far_connections(part, topology), whole.most_far_connections);
    if (part.rank % 3 != 1) continue;
    const Plan alone = compile_sliced(name, collective, topology, 0, part.rank).value();
    Plan expected = whole;
    expected.rank_plans = {part};
    EXPECT_EQ(digest(alone), digest(expected)) << "rank " << part.rank;
    EXPECT_EQ(alone.most_far_connections, whole.most_far_connections);
  }
}

TEST(SlicedPlans, AllAlgorithmsAreRightBetweenHosts) {
  for (const Topology& topology : {uniform_hosts(3, 1, 2), uniform_hosts(2, 3, 2), own_nics(3, 2)}) {
    for (const BuiltIn& entry : built_ins()) {
      for (int number = 0; number < kCollectives; ++number) {
        const auto collective = static_cast<Collective>(number);
        if (!entry.makes(collective)) continue;
        SCOPED_TRACE(std::string(entry.name) + " " + name_of(collective));
        expect_right(entry.name, collective, topology,
                     compile_sliced(entry.name, collective, topology, 0, kAllRanks).value());
      }
    }
  }
}

TEST(SlicedPlans, HierarchicalIsRightFromEveryRoot) {
  for (const Topology& topology : {own_nics(4, 3), uniform_hosts(5, 2, 3)}) {
    for (const Collective collective : {Collective::Broadcast, Collective::Reduce}) {
      for (int root = 0; root < std::ssize(topology.host_of_rank); ++root) {
        const Plan plan = compile_sliced("hierarchical", collective, topology, root, kAllRanks).value();
        const Status verified = verify(plan, {.slots = 2});
        EXPECT_TRUE(verified.ok()) << name_of(collective) << " of root " << root << ": " << verified.message();
      }
    }
  }
}

TEST(RailRings, AreRightAroundDrawnSlowNics) {
  int healed = 0;
  for (unsigned seed = 0; seed < 90 && !HasFailure(); ++seed) {
    std::mt19937 random(seed);
    const auto draw = [&](int below) { return static_cast<int>(random() % static_cast<unsigned>(below)); };
    const int hosts = 2 + draw(4), per_host = 1 + draw(4), rails = 1 + draw(3);
    const Topology topology =
        seed % 2 == 0 ? uniform_hosts(hosts, per_host, rails) : own_nics(hosts, per_host, rails, draw(2) * 3);
    std::map<NicId, int> slow;
    for (int left = draw(3); left >= 0; --left)
      slow[nic_of(topology, draw(hosts * per_host), draw(rails))] = draw(7) * 10;
    SCOPED_TRACE("seed " + std::to_string(seed));
    const Collective collective = kRingCollectives[seed % 3];
    const Result<Plan> plan = compile_sliced(around(slow), collective, topology, 0, kAllRanks);
    if (!plan.ok()) {
      EXPECT_TRUE(plan.status().message().ends_with("no faster way around it")) << plan.status().message();
      continue;
    }
    expect_right(around(slow), collective, topology, *plan);
    ++healed;
  }
  EXPECT_GT(healed, 50);
}

// A plain ring reads its input, writes its output, and writes and reads a slot for each of its messages.
TEST(RailRings, TouchNoMoreMemoryThanAPlainRing) {
  for (const auto& [hosts, per_host] : {std::pair{2, 8}, {4, 4}, {256, 8}}) {
    const int ranks = hosts * per_host;
    for (const Collective collective : kRingCollectives) {
      const Plan plan = compile_sliced("rail_rings", collective, own_nics(hosts, per_host), 0, 5).value();
      const FlatProgram program = flatten(plan, plan.rank_plans.front(), /*fused=*/true);
      const int halves = collective == Collective::AllReduce ? 2 : 1;
      EXPECT_EQ(program.blocks.front().operands.size(), halves * 2 * (ranks - 1) + ranks + (halves == 2 ? ranks : 1));
      EXPECT_EQ(program.blocks.front().steps.size(), halves * hosts + 1);
      EXPECT_EQ(program.scratch_chunks(), 0U);
      EXPECT_EQ(plan.most_far_connections, 2);
    }
  }
}

TEST(RailRings, LoadEachNicByItsSpeed) {
  for (const int hosts : {2, 4, 32}) {
    const std::map<NicId, int> slow{{101, 10}, {3, 50}};
    const Topology topology = own_nics(hosts, 8);
    const auto time_of = [&](const std::string& name, const std::map<NicId, int>& speeds) {
      const Algorithm algorithm = build(name, Collective::AllGather, topology).value();
      std::map<std::pair<NicId, bool>, double> busy;
      for (const Transfer& each : algorithm.transfers) {
        if (topology.host_of_rank[each.src] == topology.host_of_rank[each.dst]) continue;
        for (const int rank : {each.src, each.dst}) {
          const NicId nic = nic_of(topology, rank, 0);
          busy[{nic, rank == each.src}] += (speeds.contains(nic) ? 100.0 / speeds.at(nic) : 1) / algorithm.chunks;
        }
      }
      return std::ranges::max_element(busy, {}, [](const auto& each) { return each.second; })->second;
    };
    // The hop between the two slow NICs has 6.5 of 8 lanes.
    EXPECT_LT(time_of(around(slow), slow) / time_of("rail_rings", {}), 1.05 * 8 / 6.5) << hosts << " hosts";
  }
}

// In each step, a rank sends and receives its usual message for each peer, and at most two relays. One host's two hops
// delay a chunk by two rounds, which further passes hide.
TEST(RailRings, RelayBesideTheirRounds) {
  for (const auto& [hosts, added_rounds] : {std::pair{2, 0}, {4, 1}, {8, 2}, {32, 2}}) {
    for (const Collective collective : {Collective::AllGather, Collective::ReduceScatter}) {
      SCOPED_TRACE(std::to_string(hosts) + " hosts, " + name_of(collective));
      const Topology topology = own_nics(hosts, 8);
      std::map<int, std::map<std::pair<int, bool>, int>> by_step;
      const Algorithm algorithm = build(around({{101, 10}}), collective, topology).value();
      for (const Transfer& each : algorithm.transfers) {
        for (const int rank : {each.src, each.dst}) ++by_step[each.step][{rank, rank == each.src}];
      }
      const int passes = algorithm.chunks / algorithm.ranks;
      EXPECT_EQ(std::ssize(by_step), passes * hosts + added_rounds);
      for (const auto& [step, ends] : by_step) {
        for (const auto& [end, messages] : ends) ASSERT_LE(messages, 8 + 2) << "rank " << end.first;
      }
    }
  }
}

TEST(RailRings, AnAllReduceGoesWithoutTheRingOfOneSlowNic) {
  const Topology topology = own_nics(4, 8);
  const auto chunks_around = [&](const std::map<NicId, int>& slow) {
    const Plan plan = compile_sliced(around(slow), Collective::AllReduce, topology, 0, kAllRanks).value();
    expect_right(around(slow), Collective::AllReduce, topology, plan);
    return std::pair(plan.chunks_per_block, far_connections(plan.rank_plans[1], topology));
  };
  EXPECT_EQ(chunks_around({{101, 10}}), std::pair(4 * 7, 0));
  // Slow NICs of different rails on distant hosts each cost only their own two hops.
  EXPECT_EQ(chunks_around({{101, 10}, {302, 10}}).first % 32, 0);
}

TEST(RailRings, AnAllReduceIsHealedWheneverDetoursPay) {
  for (const int per_host : {2, 4, 8}) {
    for (int percent = 40; percent < 100; ++percent) {
      const auto heals = [&](Collective collective) {
        return build(around({{101, percent}}), collective, own_nics(2, per_host)).ok();
      };
      EXPECT_TRUE(heals(Collective::AllReduce) || !heals(Collective::AllGather)) << per_host << " at " << percent;
    }
  }
}

TEST(RailRings, RefuseSlowNicsOfOtherCommunicators) {
  EXPECT_FALSE(build(around({{999, 10}}), Collective::AllReduce, own_nics(3, 2)).ok());
}

TEST(SlicedPlans, ConnectionsToOtherHostsHaveABudget) {
  constexpr uint32_t kLong = 512 << 10;
  const auto expect = [](const Slicing& slicing, uint32_t slices, bool long_slots) {
    EXPECT_EQ(std::pair(slicing.slices, slicing.long_slots), std::pair(slices, long_slots));
  };
  expect(slicing_of(0, kLong, 24), 24, true);
  expect(slicing_of(2, kLong, 24), 24, true);
  expect(slicing_of(2, kLong, 1), 1, true);
  expect(slicing_of(2, kLong, 24, /*small=*/true), 1, false);
  EXPECT_TRUE(slicing_of(2, kLong, 24, /*small=*/true).low_latency);
  EXPECT_FALSE(slicing_of(500, kLong, 24).low_latency);
  expect(slicing_of(16, kLong, 24), 3, true);
  expect(slicing_of(16, 1024, 24), 6, true);
  expect(slicing_of(18, kLong, 24), 14, false);
  expect(slicing_of(500, kLong, 24), 1, false);
}

TEST(SlicedPlans, GpusHealByRingsWhereTheyCan) {
  Topology topology = own_nics(3, 2);
  EXPECT_EQ(healing_on_gpus("multilevel:slow=1:5", Collective::AllGather, topology), "rail_rings:slow=1:5");
  EXPECT_EQ(healing_on_gpus("healed:x", Collective::AllReduce, topology), "healed:x");
  EXPECT_EQ(healing_on_gpus("multilevel:slow=1:5", Collective::Broadcast, topology), "multilevel:slow=1:5");
  topology.fixed_order = FixedOrder::ByHost;
  EXPECT_EQ(healing_on_gpus("multilevel:slow=1:5", Collective::AllReduce, topology), "multilevel:slow=1:5");
}

}  // namespace
}  // namespace theseus::sliced_test
