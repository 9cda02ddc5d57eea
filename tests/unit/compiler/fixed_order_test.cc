// The fixed orders of additions: the verifier tells each from all others, and every plan that is built for one has it.
#include "schedule/fixed_order.h"

#include <gtest/gtest.h>

#include <array>
#include <map>
#include <random>

#include "compiler/algorithms/registry.h"
#include "compiler/compile.h"
#include "compiler/verify/verify.h"
#include "unit/compiler/slow_nics.h"

namespace theseus::fixed_order_test {
namespace {

constexpr Collective kReductions[] = {Collective::AllReduce, Collective::ReduceScatter, Collective::Reduce};
using namespace slow_nics;

Topology ordered(Topology topology, FixedOrder order = FixedOrder::ByHost) {
  topology.fixed_order = order;
  return topology;
}

class EachOrder : public ::testing::TestWithParam<FixedOrder> {
 protected:
  static Topology in_order(Topology topology) { return ordered(std::move(topology), GetParam()); }
};
INSTANTIATE_TEST_SUITE_P(FixedOrder, EachOrder, ::testing::Values(FixedOrder::ByHost, FixedOrder::Tree));

// "" if the plan is right and has the topology's order, by default that of hosts.
std::string fault_of(const Plan& plan, const Topology& topology) {
  VerifyOptions options;
  options.slots = 2;
  options.any_count = true;
  options.fixed_order = topology.fixed_order == FixedOrder::Tree ? FixedOrder::Tree : FixedOrder::ByHost;
  options.host_of_rank = topology.host_of_rank;
  const std::optional<Refusal> refusal = find_fault(plan, options);
  return refusal ? std::string(name_of(refusal->kind)) + ": " + refusal->text : "";
}

// With every way of scheduling that a job may use.
void expect_fixed_order(const Algorithm& algorithm, const Topology& topology) {
  for (const Scheduling scheduling : {Scheduling::PerConnection, Scheduling::Hpds, Scheduling::HpdsImproved}) {
    CompileOptions options;
    options.scheduling = scheduling;
    options.allocation = scheduling == Scheduling::Hpds ? TbAllocation::StateBased : TbAllocation::StateBasedApart;
    options.fuse = scheduling == Scheduling::HpdsImproved;
    const Result<Plan> plan = compile(algorithm, topology, options);
    ASSERT_TRUE(plan.ok()) << plan.status().message();
    ASSERT_EQ(fault_of(*plan, topology), "") << "scheduling " << static_cast<int>(scheduling);
  }
}

// A Reduce of one chunk. Each step lists (source, destination).
Plan plan_of_sums(const Topology& topology, int root, const std::vector<std::vector<std::pair<int, int>>>& steps) {
  Algorithm algorithm{"sums", Collective::Reduce, static_cast<int>(topology.host_of_rank.size()), 1, root, {}};
  for (size_t step = 0; step < steps.size(); ++step) {
    for (const auto& [src, dst] : steps[step]) {
      algorithm.transfers.push_back({src, dst, static_cast<int32_t>(step), 0, TransferOp::Reduce});
    }
  }
  return lower(algorithm, topology).value();
}

TEST(FixedOrder, IsTheShapeOfTheSumAndNothingElse) {
  const Topology one = single_host(4), pairs = uniform_hosts(2, 2, 1), interleaved{{7, 3, 7, 3}};
  const Plan fold = plan_of_sums(one, 2, {{{0, 2}, {1, 2}, {3, 2}}});
  const Plan chain = plan_of_sums(one, 3, {{{1, 0}}, {{0, 2}}, {{2, 3}}});
  const Plan by_pairs = plan_of_sums(one, 3, {{{0, 1}, {2, 3}}, {{1, 3}}});
  const Plan crosswise = plan_of_sums(one, 0, {{{2, 0}, {1, 3}}, {{3, 0}}});
  EXPECT_EQ(fault_of(fold, one), "");
  EXPECT_EQ(fault_of(chain, one), "");
  EXPECT_EQ(fault_of(by_pairs, pairs), "");
  EXPECT_EQ(fault_of(crosswise, interleaved), "");
  EXPECT_TRUE(fault_of(fold, pairs).starts_with("order"));
  EXPECT_TRUE(fault_of(by_pairs, interleaved).starts_with("order"));
  EXPECT_NE(fault_of(by_pairs, one)
                .find("chunk 0 adds the ranks in the order 0+1+(2+3), but THESEUS_DETERMINISTIC needs 0+1+2+3; the sum "
                      "2+3 is made by rank 3"),
            std::string::npos)
      << fault_of(by_pairs, one);
  EXPECT_NE(fault_of(fold, single_host(5)).find("the plan has 4 ranks, the placement 5"), std::string::npos);

  Plan swapped = chain;
  for (RankPlan& part : swapped.rank_plans) {
    for (ThreadBlock& block : part.thread_blocks) {
      for (Instruction& instruction : block.instructions)
        instruction.recv_is_left = instruction.recv >= 0 && !instruction.recv_is_left;
    }
  }
  EXPECT_EQ(fault_of(swapped, one), "");
}

// Stored results depend on this shape.
TEST(FixedOrder, TheTreeAddsNeighboursOnAnyHosts) {
  const Topology one = single_host(7), scattered{{0, 1, 2, 0, 1, 1, 2}};
  const Plan by_pairs = plan_of_sums(one, 0, {{{1, 0}, {3, 2}, {5, 4}}, {{2, 0}, {6, 4}}, {{4, 0}}});
  const Plan other = plan_of_sums(one, 0, {{{1, 0}, {3, 2}, {6, 5}}, {{2, 0}, {5, 4}}, {{4, 0}}});
  for (const Topology& topology : {ordered(one, FixedOrder::Tree), ordered(scattered, FixedOrder::Tree)}) {
    EXPECT_EQ(fault_of(by_pairs, topology), "");
    EXPECT_NE(fault_of(other, topology).find("=tree needs 0+1+(2+3)+(4+5+6); the sum 5+6 is made by rank 5"),
              std::string::npos);
  }
  const std::vector<std::vector<int>> sums{{0, 1}, {2}, {3}, {4, 5}};
  EXPECT_EQ(local_sums(FixedOrder::Tree, uniform_hosts(2, 3, 1).host_of_rank), sums);
}

// The own operand of a fold is in every place, and may be the memory of its result.
TEST(FixedOrder, FoldsOfEveryWidthBecomeTheTree) {
  for (int ranks = 1; ranks <= 17; ++ranks) {
    const Topology topology = ordered(single_host(ranks), FixedOrder::Tree);
    expect_fixed_order(build("one_shot", Collective::AllReduce, topology).value(), topology);
    expect_fixed_order(build("direct", Collective::ReduceScatter, topology).value(), topology);
  }
}

// Stored results depend on these groups.
TEST(FixedOrder, GroupsOfHostsStayAsTheyAre) {
  const auto ends = [](int hosts, int level) {
    std::vector<int> found;
    for (const HostGroup& group : group_hosts(hosts, kMaxHostsInOneSum)) {
      if (group.level == level) found.push_back(group.last);
    }
    return found;
  };
  EXPECT_EQ(ends(32, 0), std::vector{32});
  EXPECT_EQ(ends(33, 0), (std::vector{11, 22, 33}));
  EXPECT_EQ(ends(50, 0), (std::vector{12, 25, 37, 50}));
  EXPECT_EQ(ends(256, 1), std::vector{256});
  EXPECT_EQ(ends(259, 1), (std::vector{51, 103, 155, 207, 259}));
}

TEST_P(EachOrder, EveryBuiltInAlgorithmHasItOrIsRefused) {
  const Topology topologies[] = {single_host(2),         single_host(3),          single_host(7),
                                 uniform_hosts(2, 1, 2), uniform_hosts(5, 1, 2),  uniform_hosts(2, 3, 2),
                                 uniform_hosts(3, 2, 3), {{0, 1, 2, 2, 1, 0}, 2}, {{7, 3, 3, 7, 3, 5}, 3},
                                 own_nics(3, 3),         uniform_hosts(32, 1, 1), uniform_hosts(33, 1, 1),
                                 single_host(8),         uniform_hosts(2, 4, 1)};
  std::map<std::string, int> built;
  for (const Topology& topology : topologies) {
    const TopologySummary shape = summary_of(topology);
    for (const BuiltIn& entry : built_ins()) {
      for (const Collective collective : kReductions) {
        if (!entry.makes(collective) || (entry.needs_even_hosts && shape.ranks_per_host == 0)) continue;
        for (int root = 0; root < (collective == Collective::Reduce ? std::min(shape.ranks, 7) : 1); ++root) {
          SCOPED_TRACE(std::string(entry.name) + " " + name_of(collective) + " to " + std::to_string(root) + ", " +
                       std::to_string(shape.ranks) + " ranks on " + std::to_string(shape.hosts) + " hosts");
          const Result<Algorithm> algorithm = build(entry.name, collective, in_order(topology), root);
          ASSERT_EQ(algorithm.ok(), keeps_fixed_order(entry, GetParam(), collective, shape))
              << algorithm.status().message();
          if (!algorithm.ok()) continue;
          expect_fixed_order(*algorithm, in_order(topology));
          built[entry.name] += shape.ranks > 2 ? 1 : 0;
        }
      }
    }
  }
  for (const char* name : {"one_shot", "direct", "tree", "hierarchical", "hm", "multilevel"}) EXPECT_GT(built[name], 0);
  const std::string refusal = build("ring", Collective::AllReduce, in_order(uniform_hosts(3, 2, 1))).status().message();
  EXPECT_TRUE(refusal.ends_with(
      GetParam() == FixedOrder::Tree
          ? "THESEUS_DETERMINISTIC=tree on these hosts; these do: one_shot, direct, tree, hierarchical, multilevel"
          : "THESEUS_DETERMINISTIC on these hosts; these do: tree, hierarchical, multilevel"))
      << refusal;
}

TEST_P(EachOrder, HoldsBeyondOneFoldAndTwoLevels) {
  Topology crowded = single_host(130, 3);
  crowded.host_of_rank.push_back(1);
  for (const Topology& topology : {in_order(single_host(65)), in_order(crowded), in_order(uniform_hosts(259, 1, 1))}) {
    for (const Collective collective : kReductions) {
      const Algorithm algorithm = build("multilevel:chunks=5", collective, topology, 64).value();
      const Plan plan = lower(algorithm, topology).value();
      EXPECT_EQ(fault_of(plan, topology), "");
      for (const RankPlan& part : plan.rank_plans) {
        for (const ThreadBlock& block : part.thread_blocks) {
          for (const Instruction& instruction : block.instructions) ASSERT_LE(instruction.fold.size(), 64U);
        }
      }
    }
  }
}

// Hosts of unequal sizes with their ranks shuffled, and shared NICs, own NICs, or some of each; perhaps backups.
Topology random_topology(int hosts, std::mt19937_64& random) {
  Topology topology;
  topology.rails = 1 + static_cast<int>(random() % 2);
  topology.backup_rails = static_cast<int>(random() % 2);
  for (int host = 0; host < hosts; ++host) {
    topology.host_of_rank.insert(topology.host_of_rank.end(), (hosts > 8 ? 1 : 2) + random() % 3, host);
  }
  std::shuffle(topology.host_of_rank.begin(), topology.host_of_rank.end(), random);
  const uint64_t variety = 1 + random() % 8;
  for (const int host : topology.host_of_rank) {
    const NicId first = random() % variety;
    for (int rail = 0; rail < topology.all_rails(); ++rail) topology.nics.push_back(NicId{16} * host + first + rail);
  }
  return topology;
}

TEST_P(EachOrder, MultilevelKeepsItAroundSlowNicsAndEachRankAloneGetsItsPart) {
  std::mt19937_64 random(5);
  int healed = 0;
  for (int round = 0; round < 90 && !HasFailure(); ++round) {
    const int hosts = round % 11 == 0 ? 30 + static_cast<int>(random() % 10) : 1 + static_cast<int>(random() % 6);
    Topology topology = in_order(random_topology(hosts, random));
    // Only runs of ranks have subtrees of more than one.
    if (GetParam() == FixedOrder::Tree && round % 2 == 0) std::ranges::sort(topology.host_of_rank);
    const size_t ranks = topology.host_of_rank.size();
    const Collective collective = kReductions[round % 3];
    const int root = static_cast<int>(random() % ranks), chunks = 1 + static_cast<int>(random() % 24);
    Slow slow;
    for (int nic = 0; nic < 3; ++nic) slow[topology.nics[random() % topology.nics.size()]] = random() % 2 * 30;
    std::string name = name_for(chunks, slow);
    build(name, collective, topology, root).ok() ? (void)++healed : (void)(name = name_for(chunks, {}));
    SCOPED_TRACE("round " + std::to_string(round) + ": " + name);
    const Algorithm algorithm = build(name, collective, topology, root).value();
    expect_fixed_order(algorithm, topology);
    const int rank = static_cast<int>(random() % ranks);
    Plan part = lower(algorithm, topology).value();
    part.rank_plans = {part.rank_plans[rank]};
    EXPECT_EQ(digest(lower(build(name, collective, topology, root, rank).value(), topology, rank).value()),
              digest(part));
  }
  EXPECT_GT(healed, 30) << "too few of the plans went around a slow NIC";
}

// The time of the busiest NIC, for one unit of data at the speed of a healthy NIC.
double unit_time(const std::string& name, Collective collective, const Topology& topology, const Slow& slow) {
  const Algorithm algorithm = build(name, collective, topology).value();
  return time_of(algorithm, topology, slow) / algorithm.chunks;
}

TEST_P(EachOrder, LoadsTheBusiestNicLittleMoreThanAnyOrder) {
  const std::pair<Topology, int> shapes[] = {{own_nics(2, 4), 4},         {own_nics(4, 2), 2},
                                             {uniform_hosts(4, 1, 4), 4}, {uniform_hosts(4, 2, 4), 4},
                                             {own_nics(16, 8), 8},        {own_nics(64, 4), 4}};
  for (const auto& [topology, nics] : shapes) {
    for (const Slow& slow : {Slow{}, Slow{{nics, 50}}, Slow{{nics, 0}}, Slow{{0, 10}, {nics + 1, 10}}}) {
      for (const Collective collective : {Collective::AllReduce, Collective::ReduceScatter}) {
        SCOPED_TRACE(std::string(name_of(collective)) + " of " + std::to_string(topology.host_of_rank.size()) +
                     " ranks, " + std::to_string(nics) + " NICs a host, " + name_for(512, slow));
        EXPECT_LE(unit_time(name_for(512, slow), collective, in_order(topology), slow),
                  1.15 * unit_time(name_for(512, slow), collective, topology, slow));
      }
    }
    EXPECT_LE(unit_time("multilevel", Collective::Reduce, topology, {}), 1.15 / nics);
  }
}

TEST(FixedOrder, LoadsAllRailsOfUnevenHostsAlike) {
  const Topology topology = ordered({{0, 1, 2, 1, 1, 0, 2}, 4});
  for (const Collective collective : kReductions) {
    std::map<int, std::array<int, 4>> received;  // by host and rail
    const Algorithm algorithm = build("multilevel", collective, topology).value();
    for (const Transfer& t : algorithm.transfers) {
      const int host = topology.host_of_rank[t.dst];
      if (topology.host_of_rank[t.src] != host) ++received[host][t.rail];
    }
    for (const auto& [host, rails] : received) EXPECT_EQ(std::ranges::count(rails, rails[0]), 4) << name_of(collective);
  }
}

TEST(FixedOrder, ARankOf2048HasAtMost256Connections) {
  for (const Topology& topology : {ordered(uniform_hosts(256, 8, 8)), ordered(own_nics(256, 8))}) {
    for (const Collective collective : kReductions) {
      for (const int rank : {0, 10}) {
        const std::string name = collective == Collective::Reduce ? "multilevel" : name_for(512, {{9, 10}});
        const Algorithm part = build(name, collective, topology, 0, rank).value();
        EXPECT_LE(lower(part, topology, rank).value().rank_plans[0].connections.size(), 256U) << name_of(collective);
      }
    }
  }
}

TEST(FixedOrder, TheTreeKeepsConnectionsFewWhereHostsHaveSeveralSubtrees) {
  Topology scattered = uniform_hosts(256, 8, 1);
  for (int rank = 0; rank < 2048; ++rank) scattered.host_of_rank[rank] = rank % 256;
  for (const Topology& each : {own_nics(256, 8), own_nics(341, 6), uniform_hosts(341, 6, 4), scattered}) {
    const Topology topology = ordered(each, FixedOrder::Tree);
    const Algorithm part = build("multilevel", Collective::AllReduce, topology, 0, 8).value();
    EXPECT_LE(lower(part, topology, 8).value().rank_plans[0].connections.size(), 256U);
  }
}

}  // namespace
}  // namespace theseus::fixed_order_test
