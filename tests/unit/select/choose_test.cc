// The default choice, and what THESEUS_ALGO makes of it.
#include <gtest/gtest.h>

#include "compiler/lowering/lower.h"
#include "schedule/places.h"
#include "select/cost/choose.h"

#include "select/balance/nic_health.h"

namespace theseus {
namespace {

std::string chosen(Collective collective, uint64_t bytes, const Topology& topology, const std::string& algo = "") {
  return choose({collective, bytes, summary_of(topology)}, *parse_algo(algo)).algorithm;
}

constexpr uint64_t kKiB = 1024, kMiB = 1024 * kKiB;

TEST(Choose, TwoRanksOfOneHostAlwaysExchange) {
  for (uint64_t bytes = 1; bytes <= 1024 * kMiB; bytes *= 4) {
    EXPECT_EQ(chosen(Collective::AllReduce, bytes, single_host(2)), "one_shot") << bytes;
  }
}

TEST(Choose, InTheFixedOrderOffersOnlyWhatCanBeBuiltSo) {
  for (Topology topology : {single_host(5), single_host(70), uniform_hosts(3, 1, 2), uniform_hosts(3, 2, 2),
                            Topology{{0, 1, 1}}, uniform_hosts(40, 1, 1), uniform_hosts(256, 8, 1)}) {
    topology.fixed_order = FixedOrder::ByHost;
    for (const Collective collective : {Collective::AllReduce, Collective::ReduceScatter, Collective::Reduce}) {
      for (const std::string algo : {"", "ring"}) {
        Forced forced = *parse_algo(algo);
        forced.fixed_order = FixedOrder::ByHost;
        const Choice choice = choose({collective, kMiB, summary_of(topology)}, forced);
        EXPECT_NE(choice.algorithm, "");
        EXPECT_EQ(choice.forced_set_aside, algo == "ring");
        for (const Candidate& each : choice.candidates) {
          EXPECT_TRUE(!each.usable || build(each.algorithm, collective, topology, 0, 0).ok()) << each.algorithm;
        }
      }
    }
  }
  const Forced ring{parse_algo("ring")->lists, FixedOrder::ByHost};
  EXPECT_EQ(choose({Collective::AllGather, kMiB, summary_of(single_host(4))}, ring).algorithm, "ring");
}

TEST(Choose, OneHostGoesFromOneShotToDirect) {
  for (const int ranks : {4, 8}) {
    EXPECT_EQ(chosen(Collective::AllReduce, 8, single_host(ranks)), "one_shot");
    EXPECT_EQ(chosen(Collective::AllReduce, kKiB, single_host(ranks)), "one_shot");
    EXPECT_EQ(chosen(Collective::AllReduce, 64 * kMiB, single_host(ranks)), "direct");
    EXPECT_EQ(chosen(Collective::AllGather, 64 * kMiB, single_host(ranks)), "direct");
    EXPECT_EQ(chosen(Collective::ReduceScatter, 64 * kMiB, single_host(ranks)), "direct");
    EXPECT_EQ(chosen(Collective::AllToAll, 64 * kMiB, single_host(ranks)), "direct");
    EXPECT_EQ(chosen(Collective::Broadcast, 64 * kMiB, single_host(ranks)), "direct");
  }
}

TEST(Choose, GpusHaveCostsOfTheirOwn) {
  Topology gpus = single_host(8);
  gpus.gpu = {.present = true, .sm = 90};
  EXPECT_EQ(chosen(Collective::AllReduce, 32 * kKiB, gpus), "one_shot");
  EXPECT_NE(chosen(Collective::AllReduce, 32 * kKiB, single_host(8)), "one_shot");
  // The root's links would carry the data seven times.
  EXPECT_EQ(chosen(Collective::Broadcast, 1024 * kMiB, gpus), "ring");
  for (Topology topology : {single_host(1), single_host(72), uniform_hosts(256, 8, 8)}) {
    topology.gpu = gpus.gpu;
    for (const uint64_t bytes : {uint64_t{0}, kKiB, 1024 * kMiB}) {
      for (const Candidate& each : choose({Collective::AllReduce, bytes, summary_of(topology)}, {}).candidates) {
        EXPECT_TRUE(!each.usable || (each.score >= 0 && each.score < 100)) << each.algorithm << " " << each.score;
      }
    }
  }
}

TEST(Choose, SeveralHostsUseAllRailsForLargeMessages) {
  for (const Topology& topology : {uniform_hosts(4, 1, 4), uniform_hosts(4, 4, 4), uniform_hosts(2, 2, 2)}) {
    for (const Collective collective :
         {Collective::AllReduce, Collective::AllGather, Collective::ReduceScatter, Collective::Broadcast}) {
      const Choice choice = choose({collective, 64 * kMiB, summary_of(topology)}, {});
      const Algorithm algorithm = *build(choice.algorithm, collective, topology);
      std::vector<int> load(static_cast<size_t>(topology.rails), 0);
      const ptrdiff_t hosts = static_cast<ptrdiff_t>(ranks_by_host(topology).size());
      ASSERT_GT(hosts, 1);
      for (const Transfer& t : algorithm.transfers) {
        if (topology.host_of_rank[static_cast<size_t>(t.src)] != topology.host_of_rank[static_cast<size_t>(t.dst)]) {
          ++load[static_cast<size_t>(t.rail < 0 ? t.chunk % topology.rails : t.rail)];
        }
      }
      for (const int rail : load) EXPECT_EQ(rail, load[0]) << choice.algorithm << " " << name_of(collective);
    }
  }
  EXPECT_EQ(chosen(Collective::AllReduce, 64 * kMiB, uniform_hosts(4, 4, 4)), "hm");
}

// One sender a NIC keeps it busy; with several, those that a reduction waits for fall behind, and rails idle.
TEST(Choose, LargeMessagesBetweenHostsOfOneRankGoRoundTheRing) {
  for (const Collective collective :
       {Collective::AllReduce, Collective::AllGather, Collective::ReduceScatter, Collective::Broadcast}) {
    EXPECT_EQ(chosen(collective, 64 * kMiB, uniform_hosts(4, 1, 4)), "ring") << name_of(collective);
  }
}

TEST(Choose, SeveralHostsUseFewStepsForSmallMessages) {
  const std::string small = chosen(Collective::AllReduce, 8, uniform_hosts(8, 8, 4));
  EXPECT_TRUE(small == "doubling" || small == "tree") << small;
}

TEST(Choose, WhatIsChosenCanBeBuiltAndLowered) {
  for (const Topology& topology :
       {single_host(1), single_host(2), single_host(7), uniform_hosts(3, 2, 2), Topology{{0, 0, 1}, 2}}) {
    for (int c = 0; c < kCollectives; ++c) {
      const auto collective = static_cast<Collective>(c);
      if (!has_plans(collective)) continue;
      for (const uint64_t bytes : {uint64_t{0}, uint64_t{8}, kMiB, uint64_t{1} << 60}) {
        const std::string name = chosen(collective, bytes, topology);
        const auto algorithm = build(name, collective, topology, 0);
        ASSERT_TRUE(algorithm.ok()) << algorithm.status().message();
        EXPECT_TRUE(lower(*algorithm, topology, 0).ok());
      }
    }
  }
}

TEST(Choose, CabledHostsFollowTheirCablesUnlessTheOrderOrASettingForbids) {
  Topology triangle = uniform_hosts(3, 2, 1);
  triangle.cables = {{{0, 1}, {1, 2}}, {{1, 2}, {3, 4}}, {{0, 2}, {5, 6}}};
  const RequestShape request{Collective::AllReduce, 8, summary_of(triangle)};
  EXPECT_EQ(choose(request, {}).algorithm, "cables");
  EXPECT_EQ(choose(request, *parse_algo("ring")).algorithm, "ring");
  EXPECT_NE(choose(request, {.lists = {}, .fixed_order = FixedOrder::ByHost}).algorithm, "cables");
  const auto left_out = [&](const std::vector<double>& health, const std::vector<double>& ids) {
    return slow_cables(triangle, NicHealth(health, ids));
  };
  EXPECT_EQ(left_out({0.75}, {3}), "");
  EXPECT_EQ(left_out({0.5}, {3}), "1");
  EXPECT_EQ(left_out({0.5, 0}, {3, 6}), "2");
}

TEST(Choose, ExplainsEveryCandidate) {
  const Choice choice = choose({Collective::AllReduce, 8, summary_of({{0, 0, 1}, 1})}, *parse_algo("^ring"));
  ASSERT_EQ(choice.candidates.size(), 11u);
  for (const Candidate& candidate : choice.candidates) {
    EXPECT_FALSE(candidate.reason.empty());
    const bool is_ring = candidate.algorithm == "ring";
    const bool needs_even = candidate.algorithm == "hierarchical" || candidate.algorithm == "hm";
    const bool for_many =
        candidate.algorithm == "multilevel" || candidate.algorithm == "cables" || candidate.algorithm == "rail_rings";
    const std::string expected = for_many     ? "is chosen only for"
                                 : is_ring    ? "ruled out by THESEUS_ALGO"
                                 : needs_even ? "needs the same number of ranks on every host"
                                              : "predicted ";
    EXPECT_EQ(candidate.reason.substr(0, expected.size()), expected) << candidate.algorithm;
    EXPECT_EQ(candidate.usable, !is_ring && !needs_even && !for_many);
    EXPECT_EQ(candidate.usable, candidate.score > 0);
  }
  EXPECT_NE(choice.reason.find("predicted"), std::string::npos);
}

TEST(Choose, LargeJobsGetAnAlgorithmThatARankCanBuild) {
  const auto chosen = [](Collective collective, size_t bytes, int hosts, const char* algo = "") {
    return choose({collective, bytes, summary_of(uniform_hosts(hosts, 8, 8))}, *parse_algo(algo)).algorithm;
  };
  for (const Collective collective : {Collective::AllReduce, Collective::AllGather, Collective::ReduceScatter}) {
    EXPECT_EQ(chosen(collective, 1 << 30, 256), "multilevel");
  }
  EXPECT_NE(chosen(Collective::AllReduce, 8, 256), "multilevel");
  EXPECT_EQ(chosen(Collective::AllReduce, 1 << 30, 256, "ring"), "ring");
  EXPECT_EQ(chosen(Collective::AllReduce, 1 << 30, 16, "hierarchical"), "hierarchical");
  EXPECT_EQ(chosen(Collective::AllReduce, 1 << 30, 2, "multilevel"), "multilevel");
}

TEST(Choose, ReportsIgnoredForcedNames) {
  const Choice choice = choose({Collective::AllToAll, 8, summary_of(single_host(4))}, *parse_algo("ring"));
  EXPECT_EQ(choice.algorithm, "direct");
  EXPECT_NE(choice.reason.find("set aside"), std::string::npos);
  const Choice none = choose({Collective::AllToAllV, 8, summary_of(single_host(4))}, {});
  EXPECT_TRUE(none.algorithm.empty());
  EXPECT_NE(none.reason.find("point-to-point"), std::string::npos);
}

TEST(ParseAlgo, FollowsTheGrammar) {
  const Topology host = single_host(4);
  EXPECT_EQ(chosen(Collective::AllReduce, 8, host, "ring"), "ring");
  EXPECT_EQ(chosen(Collective::AllReduce, 8, host, " Ring , TREE "), "tree");
  EXPECT_EQ(chosen(Collective::AllReduce, 8, host, "^one_shot,doubling,direct"), "tree");
  EXPECT_EQ(chosen(Collective::AllReduce, 64 * kMiB, host, "ring;AllReduce:tree"), "tree");
  EXPECT_EQ(chosen(Collective::Broadcast, 8, host, "ring;allreduce:tree"), "ring");
  const char* const but_ring = "allreduce:ring;allgather:^direct,doubling,hierarchical,hm";
  EXPECT_EQ(chosen(Collective::AllGather, 8, host, but_ring), "ring");
  EXPECT_EQ(chosen(Collective::Broadcast, 8, host, "allreduce:tree"), "direct");
}

TEST(ParseAlgo, AlgorithmsThatOnlyNcclHasAreUnavailable) {
  const Topology host = single_host(4);
  EXPECT_EQ(chosen(Collective::AllReduce, 8, host, "Ring,NVLS"), "ring");
  EXPECT_EQ(chosen(Collective::AllReduce, 8, host, "PAT;allreduce:NVLSTree,CollNetDirect,CollNetChain,Tree"), "tree");
  EXPECT_EQ(chosen(Collective::AllReduce, 8, host, "^NVLS,one_shot,doubling,direct"), "tree");
  EXPECT_EQ(chosen(Collective::AllReduce, 8, host, "NVLS"), chosen(Collective::AllReduce, 8, host));
}

TEST(ParseAlgo, RefusalsQuoteTheWord) {
  const auto expect = [](const std::string& value, const std::string& words) {
    const auto forced = parse_algo(value);
    ASSERT_FALSE(forced.ok()) << value;
    EXPECT_NE(forced.status().message().find("THESEUS_ALGO"), std::string::npos);
    EXPECT_NE(forced.status().message().find(words), std::string::npos) << forced.status().message();
  };
  expect("rnig", "'rnig'");
  expect("ring,", "''");
  expect("^", "''");
  expect("sum:ring", "'sum' is not a collective");
  expect("allreduce:ring;tree", "must name its collective");
  expect("ring;", "must name its collective");
  expect("allreduce:nvlink", "'nvlink'; there are: one_shot");
  expect("ring:tree:direct", "'ring' is not a collective");
}

}  // namespace
}  // namespace theseus
