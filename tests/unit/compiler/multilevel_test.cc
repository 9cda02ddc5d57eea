// The algorithm multilevel: right in every shape, near the floor around slow NICs, and small for one rank of many.
#include <gtest/gtest.h>

#include <random>

#include "compiler/algorithms/registry.h"
#include "compiler/lowering/lower.h"
#include "compiler/verify/verify.h"
#include "unit/compiler/simulator.h"
#include "unit/compiler/slow_nics.h"

namespace theseus::multilevel_test {
namespace {

constexpr Collective kCollectivesMade[] = {Collective::AllReduce, Collective::AllGather, Collective::ReduceScatter,
                                           Collective::Broadcast, Collective::AllToAll};
using namespace slow_nics;

// Hosts of unequal sizes with their ranks shuffled; each rank takes its rails from its host's few NICs in some way.
Topology random_topology(int hosts, std::mt19937_64& random) {
  Topology topology;
  topology.rails = 1 + static_cast<int>(random() % 2);
  for (int host = 0; host < hosts; ++host) {
    topology.host_of_rank.insert(topology.host_of_rank.end(), 1 + random() % (hosts > 8 ? 2 : 4), host);
  }
  std::shuffle(topology.host_of_rank.begin(), topology.host_of_rank.end(), random);
  const uint64_t variety = 1 + random() % 4;
  for (const int host : topology.host_of_rank) {
    const NicId first = random() % variety;
    for (int rail = 0; rail < topology.rails; ++rail) topology.nics.push_back(NicId{8} * host + first + rail);
  }
  return topology;
}

TEST(Multilevel, EveryPlanIsProvenAndEachRankAloneGetsItsPart) {
  std::mt19937_64 random(11);
  int healed = 0;
  for (int round = 0; round < 150 && !HasFailure(); ++round) {
    const int hosts = round % 7 == 0 ? 17 + static_cast<int>(random() % 20) : 1 + static_cast<int>(random() % 6);
    const Topology topology = random_topology(hosts, random);
    const auto ranks = static_cast<int>(topology.host_of_rank.size());
    const Collective collective = kCollectivesMade[round % 5];
    const int root = static_cast<int>(random() % ranks), chunks = 1 + static_cast<int>(random() % 24);
    std::string name = name_for(chunks, {{topology.nics[random() % topology.nics.size()], random() % 40}});
    build(name, collective, topology, root).ok() ? (void)++healed : (void)(name = name_for(chunks));
    SCOPED_TRACE("round " + std::to_string(round) + ": " + name);
    const Result<Plan> whole = lower(build(name, collective, topology, root).value(), topology);
    ASSERT_TRUE(whole.ok()) << whole.status().message();
    for (const int slots : {0, 1, 8}) {
      VerifyOptions options;
      options.slots = slots;
      options.any_count = true;
      const Status status = verify(*whole, options);
      ASSERT_TRUE(status.ok()) << status.message();
    }
    const bool in_place = collective != Collective::AllToAll && round % 2 == 0;
    EXPECT_EQ(testing::simulate(*whole, {int64_t{2} * chunks + 3, 1, 2, in_place, false, random()}), "");
    const int rank = static_cast<int>(random() % ranks);
    Plan part = *whole;
    part.rank_plans = {whole->rank_plans[rank]};
    EXPECT_EQ(digest(lower(build(name, collective, topology, root, rank).value(), topology, rank).value()),
              digest(part));
  }
  EXPECT_GT(healed, 30) << "too few of the plans went around a slow NIC";
}

TEST(Multilevel, ThreeLevelsAreProven) {
  const Topology topology = uniform_hosts(259, 1, 1);
  for (const Collective collective : {Collective::AllReduce, Collective::ReduceScatter, Collective::Broadcast}) {
    const Status status = verify(lower(build(name_for(6), collective, topology, 100).value(), topology).value(), {});
    EXPECT_TRUE(status.ok()) << status.message();
  }
}

// With b the part of a host's bandwidth that is left, an AllGather takes at least 1 / b of its healthy time, and an
// AllReduce over n hosts max(n / sum of b, n / (2 (n - 1) b)).
TEST(Multilevel, ComesWithinATenthOfTheFloorAroundASlowNic) {
  const std::pair<Topology, int> shapes[] = {{own_nics(2, 4), 4},         {own_nics(4, 2), 2},  {own_nics(8, 1), 1},
                                             {uniform_hosts(4, 2, 4), 4}, {own_nics(32, 8), 8}, {own_nics(256, 8), 8}};
  for (const auto& [topology, nics] : shapes) {
    const double n = summary_of(topology).hosts;
    for (const int percent : {50, 10, 0}) {
      if (nics == 1 && percent == 0) continue;
      SCOPED_TRACE(std::to_string(n) + " hosts, " + std::to_string(nics) + " NICs, " + std::to_string(percent) + " %");
      const Slow slow{{nics, percent}};  // the first of host 1
      const double b = (nics - 1 + percent / 100.0) / nics;
      const Algorithm sum = build(name_for(256, slow), Collective::AllReduce, topology).value();
      const double floor = std::max(n / (n - 1 + b), n / (2 * (n - 1) * b));
      EXPECT_LE(time_of(sum, topology, slow), 1.1 * floor * sum.chunks * 2 * (n - 1) / n / nics);
      if (nics == 1 || n > 32) continue;
      const Algorithm gather = build(name_for(256, slow), Collective::AllGather, topology).value();
      EXPECT_LE(time_of(gather, topology, slow), 1.1 / b * gather.chunks * (n - 1) / n / nics);
    }
  }
}

TEST(Multilevel, MessagesStayOnTheirRail) {
  const Topology topology = own_nics(3, 4);
  for (const Collective collective : kCollectivesMade) {
    const Algorithm algorithm = build(name_for(48, {{6, 0}}), collective, topology, 6).value();
    for (const Transfer& t : algorithm.transfers) {
      if (t.src / 4 == t.dst / 4) continue;
      ASSERT_EQ(t.src % 4, t.dst % 4);
      ASSERT_TRUE(t.src != 6 && t.dst != 6) << "the NIC of rank 6 is dead";
    }
  }
}

TEST(Multilevel, AHostUsesASurplusNicInPlaceOfASlowOne) {
  const Topology topology{{0, 0, 1}, 1, {10, 11, 12}};
  const Slow slow{{10, 10}};
  EXPECT_EQ(time_of(build(name_for(16, slow), Collective::AllReduce, topology).value(), topology, slow), 16);
}

// Four data-parallel groups with one rank on each host run at once, and one of their NICs is slow.
TEST(Multilevel, ALoneRankOfAHostSpreadsItsLossOverTheBackups) {
  Topology topology = uniform_hosts(2, 1, 1);
  topology.backup_rails = 3;
  topology.nics = {0, 1, 2, 3, 4, 5, 6, 7};
  for (const int percent : {50, 10, 0}) {
    const Slow slow{{4, percent}};
    const Algorithm sum = build(name_for(256, slow), Collective::AllReduce, topology).value();
    EXPECT_TRUE(verify(lower(sum, topology).value(), {}).ok());
    const double floor = 4 / (3 + percent / 100.0);
    for (int rail = 0; rail < 4; ++rail) {
      const double part = static_cast<double>(std::ranges::count(sum.transfers, rail, &Transfer::rail)) / 512;
      EXPECT_LE(rail == 0 ? part * 100 : 1 + part, 1.05 * floor * (rail == 0 ? percent : 1)) << percent << " %";
    }
  }
  EXPECT_FALSE(build(name_for(256, {{5, 0}}), Collective::AllReduce, topology).ok()) << "only a backup is slow";
}

TEST(Multilevel, IsRefusedWhereItGainsNothing) {
  const auto refusal = [](const Topology& topology, Collective collective, const Slow& slow) {
    return build(name_for(64, slow), collective, topology).status().message();
  };
  EXPECT_NE(refusal(own_nics(4, 2), Collective::AllReduce, {{99, 10}}).find("no slow NIC"), std::string::npos);
  EXPECT_NE(refusal(own_nics(4, 1), Collective::AllGather, {{1, 10}}).find("no faster way"), std::string::npos);
  for (const Collective collective : {Collective::Broadcast, Collective::Reduce}) {
    EXPECT_NE(refusal(own_nics(4, 2), collective, {{99, 10}}), "");
    EXPECT_TRUE(build(name_for(64, {{99, 10}}), collective, own_nics(4, 2), 3).ok()) << "root 0 decides for all";
  }
}

TEST(Multilevel, ARankOf2048HasAtMost256Connections) {
  for (const Topology& topology : {uniform_hosts(256, 8, 8), own_nics(256, 8)}) {
    for (const Collective collective : {Collective::AllReduce, Collective::AllGather, Collective::ReduceScatter}) {
      const Algorithm part = build(name_for(512, {{9, 10}}), collective, topology, 0, 10).value();
      EXPECT_LT(part.transfers.size(), 10'000U);
      EXPECT_LE(lower(part, topology, 10).value().rank_plans[0].connections.size(), 256U);
    }
  }
}

TEST(Multilevel, MalformedArgumentsAreNamed) {
  for (const std::string field : {"chunks=0", "chunks=4097", "chunks=", "chunks=1x", "speed=3", "g:1", "a:100", "a:-1",
                                  "a", "a:", "11111111111111111:5", "1:5"}) {
    const std::string text = field.find('=') == std::string::npos ? "slow=1:5," + field : field;
    const Status status = build("multilevel:" + text, Collective::AllReduce, own_nics(2, 2)).status();
    EXPECT_NE(status.message().find("invalid '" + field + "': expected"), std::string::npos) << status.message();
  }
}

}  // namespace
}  // namespace theseus::multilevel_test
