// Spreading bytes over NICs: the stripes of one transfer, the relays of an uneven all-to-all, and the vote of groups.
#include <gtest/gtest.h>

#include <deque>
#include <map>
#include <numeric>
#include <random>
#include <tuple>

#include "select/balance/group_vote.h"
#include "select/balance/relay_planner.h"
#include "select/balance/striping.h"

namespace theseus {
namespace {

using ByteCounts = std::vector<uint64_t>;
using CountMatrix = std::vector<ByteCounts>;  // [sender][receiver]
constexpr size_t kRelayPiece = 128 << 10;
constexpr uint64_t kMebibyte = 1 << 20;

// Rank r has the NICs r * rails to r * rails + rails - 1.
Topology with_own_nics(std::vector<int> host_of_rank, int rails = 1) {
  Topology topology{std::move(host_of_rank), rails};
  topology.nics.resize(topology.host_of_rank.size() * rails);
  std::iota(topology.nics.begin(), topology.nics.end(), 0);
  return topology;
}

Topology two_hosts_of_four() { return with_own_nics({0, 0, 0, 0, 1, 1, 1, 1}); }

NicHealth health_of_one(NicId nic, double fraction) {
  return {std::vector{fraction}, std::vector{static_cast<double>(nic)}};
}

TEST(RailTurns, WaysLoadTheRailsByWeightAndStayHomeIfTheyCan) {
  using Counts = std::vector<int>;
  const auto counts_of = [](const std::vector<uint64_t>& weights, size_t ways, size_t way) {
    RailTurns turns(weights, ways, way);
    Counts counts(weights.size());
    for (int message = 0; message < 60; ++message) ++counts[turns.next()];
    return counts;
  };
  EXPECT_EQ(counts_of({1000, 1000, 0}, 2, 1), (Counts{0, 60, 0}));
  EXPECT_EQ(counts_of({500, 1000, 1000}, 3, 0), (Counts{36, 12, 12}));
  EXPECT_EQ(counts_of({500, 1000, 1000}, 3, 2), (Counts{0, 0, 60}));
  EXPECT_EQ(counts_of({0, 1000, 2000}, 1, 0), (Counts{0, 20, 40}));
  EXPECT_EQ(counts_of({0, 0}, 2, 1), (Counts{0, 60}));
}

TEST(RailWeights, FollowTheSlowerEndAndDropAWeakNic) {
  const Topology shared = uniform_hosts(2, 1, 4);
  EXPECT_EQ(rail_weights(shared, health_of_one(6, 0.5), 0, 1), (ByteCounts{1000, 1000, 500, 1000}));
  EXPECT_EQ(rail_weights(shared, health_of_one(6, 0.1), 1, 0), (ByteCounts{1000, 1000, 0, 1000}));
  EXPECT_EQ(rail_weights(uniform_hosts(2, 1, 1), health_of_one(1, 0), 0, 1), ByteCounts{1});
}

TEST(RailWeights, BackupsTakeOnlyWhatASlowNicCannotCarry) {
  Topology topology{{0, 1}, 1, {0, 1, 2, 3, 4, 5, 6, 7}};
  topology.backup_rails = 3;
  const auto split = [&](const NicHealth& health) {
    return apportion(2100, rail_weights_with_backups(topology, health, 0, 1));
  };
  EXPECT_EQ(split({}), (ByteCounts{2100, 0, 0, 0}));
  EXPECT_EQ(split(health_of_one(1, 0.1)), (ByteCounts{2100, 0, 0, 0}));
  // The other NICs also carry 2100 of their own ranks, so all end together: 1200 / 0.5 = 2100 + 300.
  EXPECT_EQ(split(health_of_one(4, 0.5)), (ByteCounts{1200, 300, 300, 300}));
  EXPECT_EQ(split(health_of_one(0, 0.1)), (ByteCounts{0, 700, 700, 700}));
}

// The bytes on each rail, as a receiver finds them that starts at rail 0 and follows the messages.
ByteCounts follow_stripes(size_t bytes, size_t piece_bytes, const ByteCounts& weights) {
  Striping striping(bytes, piece_bytes, weights);
  ByteCounts carried(weights.size());
  for (size_t rail = 0, left = bytes; left > 0; striping.pop()) {
    EXPECT_EQ(striping.rail(), rail);
    EXPECT_LE(striping.piece(), std::min(piece_bytes, left));
    carried[rail] += striping.piece();
    left -= striping.piece();
    rail = striping.next_rail();
  }
  return carried;
}

TEST(Striping, SplitsByWeightWhateverThePieces) {
  for (const size_t piece : {size_t{1024}, kRelayPiece}) {
    EXPECT_EQ(follow_stripes(700'000, piece, {2, 2, 1, 2}), (ByteCounts{200'000, 200'000, 100'000, 200'000}));
    EXPECT_EQ(follow_stripes(300'001, piece, {0, 1, 0, 2}), (ByteCounts{0, 100'000, 0, 200'001}));
  }
}

TEST(Striping, KeepsASmallTransferOnOneRail) {
  EXPECT_EQ(follow_stripes(kSmallestSplit - 1, 1024, {5, 5, 5}), (ByteCounts{kSmallestSplit - 1, 0, 0}));
  EXPECT_EQ(follow_stripes(5000, 1024, {1, 4, 5}), (ByteCounts{0, 0, 5000}));
  EXPECT_EQ(follow_stripes(kLargestUnstriped, 1024, {0, 5}), (ByteCounts{kLargestUnstriped, 0}));
}

// The plan of `rank`, from what its host knows: its rows of `sent` and its columns of `received`.
RelayPlan plan_of_rank(const RelayPlanner& planner, int rank, const CountMatrix& sent, const CountMatrix& received,
                       AllToAllAlgorithm algorithm) {
  ByteCounts counts;
  for (const int local : planner.local_ranks(rank)) {
    counts.insert(counts.end(), sent[local].begin(), sent[local].end());
    for (const ByteCounts& row : received) counts.push_back(row[local]);
  }
  return planner.plan(rank, counts, algorithm, /*slow_network=*/false, kRelayPiece);
}

// Runs all ranks' steps in their order over connections of a single slot, and records what the NICs carry.
class RelaySimulation {
 public:
  RelaySimulation(const Topology& topology, const NicHealth& health, const CountMatrix& matrix,
                  AllToAllAlgorithm algorithm)
      : topology_(topology) {
    const RelayPlanner planner(topology, health);
    const int ranks = static_cast<int>(matrix.size());
    std::vector<RelayPlan> plans;
    plans.reserve(ranks);
    for (int rank = 0; rank < ranks; ++rank) plans.push_back(plan_of_rank(planner, rank, matrix, matrix, algorithm));
    std::vector<size_t> next(ranks);
    for (bool moved = true; std::exchange(moved, false);) {
      for (int rank = 0; rank < ranks; ++rank) {
        for (; next[rank] < plans[rank].steps.size() && run(rank, plans[rank].steps[next[rank]]); moved = true) {
          ++next[rank];
        }
      }
    }
    for (int from = 0; from < ranks; ++from) {
      EXPECT_EQ(next[from], plans[from].steps.size()) << "rank " << from << " is deadlocked";
      for (int to = 0; to < ranks; ++to) {
        EXPECT_EQ(plans[from].sent_with[to], plans[to].received_with[from]);
        const bool relayed = plans[from].sent_with[to] != kNotRelayed && matrix[from][to] >= kSmallestRelayed;
        EXPECT_EQ(contiguous_bytes(from, to), relayed ? matrix[from][to] : 0) << from << " to " << to;
      }
    }
  }

  std::map<NicId, uint64_t> sent;
  std::map<NicId, uint64_t> received;
  uint64_t copied = 0;  // between ranks of a host

 private:
  bool is_remote(int one, int other) const { return topology_.host_of_rank[one] != topology_.host_of_rank[other]; }
  std::deque<RelayStep>& connection(int from, int to, const RelayStep& step) {
    return slots_[{from, to, is_remote(from, to) ? step.rail : is_remote(from, step.destination) ? -1 : -2}];
  }

  bool run(int rank, const RelayStep& step) {
    const bool takes = step.from != RelayStep::kOwnBuffer;
    const bool passes = step.to != RelayStep::kOwnBuffer;
    if (takes && connection(step.from, rank, step).empty()) return false;
    if (passes && !connection(rank, step.to, step).empty()) return false;
    if (takes) {
      const RelayStep piece = connection(step.from, rank, step).front();
      connection(step.from, rank, step).pop_front();
      EXPECT_EQ(std::tie(piece.source, piece.destination, piece.offset, piece.bytes, piece.digest),
                std::tie(step.source, step.destination, step.offset, step.bytes, step.digest));
    }
    EXPECT_TRUE((takes || rank == step.source) && (passes || rank == step.destination) && step.bytes <= kRelayPiece);
    if (!passes) {
      EXPECT_TRUE((delivered_[{step.source, step.destination}].emplace(step.offset, step.bytes).second));
      return true;
    }
    connection(rank, step.to, step).push_back(step);
    if (is_remote(rank, step.to)) {
      sent[nic_of(topology_, rank, step.rail)] += step.bytes;
      received[nic_of(topology_, step.to, step.rail)] += step.bytes;
    } else {
      copied += step.bytes;
    }
    return true;
  }

  uint64_t contiguous_bytes(int from, int to) {
    uint64_t end = 0;
    for (const auto& [offset, bytes] : delivered_[{from, to}]) {
      EXPECT_EQ(offset, end);
      end += bytes;
    }
    return end;
  }

  const Topology topology_;
  std::map<std::tuple<int, int, int>, std::deque<RelayStep>> slots_;
  std::map<std::pair<int, int>, std::map<uint64_t, uint64_t>> delivered_;
};

// Every rank sends `row`.
CountMatrix equal_rows(const ByteCounts& row) { return {row.size(), row}; }

TEST(RelayPlanner, AppliesOnlyWhereRanksOfAHostHaveDifferentNics) {
  EXPECT_TRUE(can_relay(two_hosts_of_four()));
  EXPECT_FALSE(can_relay(uniform_hosts(2, 4, 4)));
  EXPECT_FALSE(can_relay(with_own_nics({0, 0, 0})));
  EXPECT_FALSE(can_relay(with_own_nics({0, 1, 2})));
}

TEST(RelayPlanner, EvensOutBothSidesOfAHotRank) {
  CountMatrix matrix = equal_rows(ByteCounts(8, kMebibyte));
  for (int other = 0; other < 4; ++other) matrix[other][5] = matrix[6][other] = 5 * kMebibyte;
  RelaySimulation run(two_hosts_of_four(), {}, matrix, AllToAllAlgorithm::Auto);
  for (NicId nic = 0; nic < 8; ++nic) {
    EXPECT_EQ(run.sent[nic], 8 * kMebibyte);
    EXPECT_EQ(run.received[nic], 8 * kMebibyte);
  }
}

TEST(RelayPlanner, RelaysOnlyAtTheEndThatIsSkewed) {
  const ByteCounts loads{kMebibyte, 5 * kMebibyte, kMebibyte,     kMebibyte,
                         kMebibyte, kMebibyte,     5 * kMebibyte, kMebibyte};
  CountMatrix combine;
  for (const uint64_t load : loads) combine.emplace_back(8, load);
  for (const CountMatrix& matrix : {equal_rows(loads), combine}) {
    // Three quarters of the 64 MiB between the hosts change ranks once.
    EXPECT_EQ(RelaySimulation(two_hosts_of_four(), {}, matrix, AllToAllAlgorithm::Auto).copied, 48 * kMebibyte);
  }
}

TEST(RelayPlanner, RelaysBothDirectionsBetweenTwoHostsOrNeither) {
  ByteCounts row(8, kMebibyte);
  row[5] *= 5;
  RelaySimulation run(two_hosts_of_four(), {}, equal_rows(row), AllToAllAlgorithm::Auto);
  EXPECT_EQ(std::tie(run.sent[0], run.sent[4]), std::tuple(8 * kMebibyte, 4 * kMebibyte));
}

TEST(RelayPlanner, AutoLeavesEvenAndSmallTrafficDirect) {
  const auto copied = [](const ByteCounts& row, AllToAllAlgorithm algorithm) {
    return RelaySimulation(two_hosts_of_four(), {}, equal_rows(row), algorithm).copied;
  };
  ByteCounts nearly_even(8, kMebibyte);
  nearly_even[5] += kMebibyte / 30;
  EXPECT_EQ(copied(nearly_even, AllToAllAlgorithm::Auto), 0);
  EXPECT_GT(copied(nearly_even, AllToAllAlgorithm::Relay), 0);
  EXPECT_EQ(copied({0, 0, 0, 0, 0, kSmallestRelayed - 1, 0, 0}, AllToAllAlgorithm::Relay), 0);
  // Skew between hosts is none that relays could remove.
  EXPECT_EQ(copied({0, 0, 0, 0, kMebibyte, kMebibyte, kMebibyte, kMebibyte}, AllToAllAlgorithm::Auto), 0);
}

TEST(RelayPlanner, AutoRelaysLargeEvenTrafficOnASlowNetwork) {
  const RelayPlanner planner(two_hosts_of_four(), {});
  const auto is_relayed = [&](uint64_t bytes, bool slow_network) {
    const ByteCounts counts(size_t{4} * 2 * 8, bytes);
    return planner.plan(0, counts, AllToAllAlgorithm::Auto, slow_network, kRelayPiece).sent_with[4] != kNotRelayed;
  };
  EXPECT_TRUE(is_relayed(kMebibyte, true));
  EXPECT_FALSE(is_relayed(kMebibyte, false));
  EXPECT_FALSE(is_relayed(kSmallestRelayed, true));
}

TEST(RelayPlanner, LoadsNicsByTheirHealth) {
  const CountMatrix even = equal_rows(ByteCounts(8, 21 * kMebibyte / 16));
  RelaySimulation half(two_hosts_of_four(), health_of_one(6, 0.5), even, AllToAllAlgorithm::Auto);
  EXPECT_EQ(std::tie(half.sent[6], half.received[6]), std::tuple(3 * kMebibyte, 3 * kMebibyte));
  EXPECT_EQ(std::tie(half.sent[7], half.received[4]), std::tuple(6 * kMebibyte, 6 * kMebibyte));
  RelaySimulation tenth(two_hosts_of_four(), health_of_one(6, 0.1), even, AllToAllAlgorithm::Auto);
  EXPECT_EQ(tenth.sent[6] + tenth.received[6], 0);
  EXPECT_EQ(std::tie(tenth.sent[7], tenth.received[4]), std::tuple(7 * kMebibyte, 7 * kMebibyte));
}

TEST(RelayPlanner, DeliversEveryByteOnceOnAnyTopology) {
  std::mt19937_64 random(1);
  uint64_t copied = 0;
  for (int round = 0; round < 60; ++round) {
    std::vector<int> hosts(3 + random() % 9);
    for (int& host : hosts) host = static_cast<int>(random() % 4);
    Topology topology = with_own_nics(hosts, 1 + static_cast<int>(random() % 2));
    if (round % 3 == 0) {  // some ranks of a host share NICs
      for (size_t i = 0; i < topology.nics.size(); ++i)
        topology.nics[i] = NicId{3} * hosts[i / topology.rails] + random() % 3;
    }
    CountMatrix matrix(hosts.size(), ByteCounts(hosts.size()));
    for (ByteCounts& row : matrix) {
      for (uint64_t& bytes : row) bytes = random() % kMebibyte >> random() % 8;
    }
    const NicHealth health = health_of_one(random() % 8, static_cast<double>(random() % 10) / 10);
    const auto algorithm = round % 2 == 0 ? AllToAllAlgorithm::Auto : AllToAllAlgorithm::Relay;
    copied += RelaySimulation(topology, health, matrix, algorithm).copied;
  }
  EXPECT_GT(copied, 100 * kMebibyte);
}

TEST(RelayPlanner, HostsWhoseCountsDifferFindDifferentDigests) {
  const RelayPlanner planner(two_hosts_of_four(), {});
  const CountMatrix sent = equal_rows(ByteCounts(8, kMebibyte));
  CountMatrix received = sent;
  ++received[3][7];
  EXPECT_NE(plan_of_rank(planner, 0, sent, received, AllToAllAlgorithm::Relay).sent_with[4],
            plan_of_rank(planner, 4, sent, received, AllToAllAlgorithm::Relay).received_with[0]);
}

class Votes : public ::testing::Test {
 protected:
  GroupVote::Verdict verdict(bool large = true) const {
    GroupVote vote(3);
    for (int rank = 0; rank < 3; ++rank) {
      EXPECT_EQ(vote.verdict(), GroupVote::Verdict::Open);
      vote.count(ledgers_[rank].ballot(next_request_[rank], large && rank == 1));
    }
    return vote.verdict();
  }

  std::vector<TransferLedger> ledgers_{{0, 3}, {1, 3}, {2, 3}};
  ByteCounts next_request_{7, 7, 7};
};

TEST_F(Votes, OneLargeRankMakesAnAllToAll) {
  EXPECT_EQ(verdict(), GroupVote::Verdict::AllToAll);
  EXPECT_EQ(verdict(/*large=*/false), GroupVote::Verdict::Separate);
}

TEST_F(Votes, OneRankWithoutABallotDecidesAtOnce) {
  GroupVote vote(3);
  vote.count(kNoBallot);
  EXPECT_EQ(vote.verdict(), GroupVote::Verdict::Separate);
}

TEST_F(Votes, UnmatchedTransfersKeepGroupsSeparateUntilTheyAreMatched) {
  for (int rank = 0; rank < 3; ++rank) {
    ledgers_[rank].record(/*sends=*/true, (rank + 1) % 3);
    EXPECT_EQ(verdict(), GroupVote::Verdict::Separate);
  }
  for (int rank = 0; rank < 3; ++rank) {
    EXPECT_EQ(verdict(), GroupVote::Verdict::Separate);
    ledgers_[rank].record(/*sends=*/false, (rank + 2) % 3);
  }
  EXPECT_EQ(verdict(), GroupVote::Verdict::AllToAll);
}

TEST_F(Votes, RanksAtDifferentRequestsKeepGroupsSeparate) {
  ++next_request_[2];
  EXPECT_EQ(verdict(), GroupVote::Verdict::Separate);
}

}  // namespace
}  // namespace theseus
