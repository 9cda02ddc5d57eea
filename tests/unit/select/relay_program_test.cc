// The vote on an uneven all-to-all, and its relay programs, run for all ranks on a plain model of NCCL's groups.
#include "select/balance/relay_program.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <deque>
#include <map>
#include <random>

#include "select/balance/group_vote.h"
#include "select/balance/vote_pace.h"

namespace theseus::relay_program_test {
namespace {

using Matrix = std::vector<std::vector<uint64_t>>;  // [from][to]
using Bytes = std::vector<uint8_t>;

std::string vote_of(const Matrix& matrix, size_t rank, uint32_t scratch_bytes = 0, uint64_t call = 1) {
  const TransferLedger ledger(static_cast<int>(rank), static_cast<int>(matrix.size()));
  CountVote vote{ledger.ballot(1, true), call, {0, scratch_bytes}, matrix[rank]};
  for (const auto& row : matrix) vote.counts.push_back(row[rank]);
  return vote.encode();
}

// By rank: whether it is told of an agreement.
std::map<int, bool> outcomes(const std::vector<CountTally::Answer>& answers) {
  std::map<int, bool> found;
  for (const auto& [to, bytes] : answers) EXPECT_TRUE(found.emplace(to, !bytes.empty()).second);
  return found;
}

class Tally : public ::testing::Test {
 protected:
  std::map<int, bool> vote(int rank, uint64_t call = 1) {
    return outcomes(tally.take(rank, vote_of(matrix, rank, 0, call)));
  }
  std::map<int, bool> withdraw(int rank) { return outcomes(tally.take(rank, "")); }

  Matrix matrix{{1, 2, 3}, {4, 5, 6}, {7, 8, 9}};
  CountTally tally{uniform_hosts(3, 1, 1)};
  const std::map<int, bool> none, accepted{{0, true}, {1, true}, {2, true}},
      refused{{0, false}, {1, false}, {2, false}};
};

TEST_F(Tally, AWithdrawalThatCrossesItsAnswerChangesNothing) {
  for (int round = 0; round < 2; ++round) {
    EXPECT_EQ(vote(1), none);
    EXPECT_EQ(withdraw(2), none);
    EXPECT_EQ(vote(0), none);
    EXPECT_EQ(vote(2), accepted);
  }
}

TEST_F(Tally, ALateRankDoesNotWaitForThoseThatGaveUp) {
  vote(0);
  vote(1);
  EXPECT_EQ(withdraw(1), (std::map<int, bool>{{0, false}, {1, false}}));
  vote(0, 2);
  vote(1, 2);
  EXPECT_EQ(vote(2), (std::map<int, bool>{{2, false}}));
  EXPECT_EQ(vote(2, 2), accepted);
}

TEST_F(Tally, RefusesVotesThatDoNotMatch) {
  TransferLedger ahead(2, 3);
  ahead.record(/*sends=*/true, 0);
  const std::vector<uint64_t> counts{7, 8, 9, 3, 6, 9};
  const CountVote other_send{ahead.ballot(1, true), 1, {}, counts};
  const CountVote other_request{TransferLedger(2, 3).ballot(2, true), 2, {}, counts};
  const CountVote other_count{TransferLedger(2, 3).ballot(1, true), 3, {}, {7, 8, 9, 3, 7, 9}};
  for (const CountVote& third : {other_send, other_request, other_count}) {
    vote(0, third.call);
    vote(1, third.call);
    EXPECT_EQ(outcomes(tally.take(2, third.encode())), refused);
  }
  EXPECT_EQ(outcomes(tally.take(2, "?")), (std::map<int, bool>{{2, false}}));
}

TEST_F(Tally, RanksStayInStepWhicheverOfThemAreLate) {
  std::mt19937 random(1);
  std::array<VotePace, 3> paces;
  size_t votes = 0;
  for (uint64_t call = 1; call < 5000; ++call) {
    const auto due = std::ranges::count_if(paces, [call](VotePace& pace) { return pace.is_due(call * 300'000'000); });
    if (due == 0) continue;
    ASSERT_EQ(due, 3);
    std::array order{0, 1, 2};
    std::ranges::shuffle(order, random);
    const bool is_late = random() % 4 == 0;
    std::map<int, bool> told;
    for (const int rank : order) {
      if (is_late && rank == order.back()) told.merge(withdraw(order.front()));
      told.merge(vote(rank, paces.at(rank).call()));
    }
    ASSERT_EQ(told, is_late ? refused : accepted);
    const uint32_t skip = paces[0].proposed_skip();
    for (VotePace& pace : paces) is_late ? pace.refused() : pace.accepted(skip, false);
    ++votes;
  }
  EXPECT_GT(votes, 1000U);
}

size_t votes_among(size_t calls, uint64_t gap_ns, const std::function<void(VotePace&)>& outcome) {
  VotePace pace;
  size_t votes = 0;
  for (size_t call = 1; call <= calls; ++call) {
    if (!pace.is_due(call * gap_ns)) continue;
    ++votes;
    outcome(pace);
  }
  return votes;
}

TEST(VotePace, VotesAreRareUnlessRelaysAreWanted) {
  constexpr size_t kCalls = 100'000;
  constexpr uint64_t kGapNs = 1'000'000;  // so 100 s in all
  const size_t idle = votes_among(kCalls, kGapNs, [](VotePace& pace) { pace.accepted(pace.proposed_skip(), false); });
  EXPECT_GT(idle, 90U);
  EXPECT_LT(idle, 120U);
  EXPECT_LT(votes_among(kCalls, kGapNs, [](VotePace& pace) { pace.refused(); }), 25U);
  EXPECT_GT(votes_among(kCalls, kGapNs, [](VotePace& pace) { pace.accepted(1000, true); }), kCalls - 5);
}

TEST(VotePace, OnlyRefusalsInARowAreWorthAWarning) {
  VotePace pace;
  for (int round = 0; round < 3; ++round) {
    for (int vote = 0; vote < 5; ++vote) pace.refused();
    EXPECT_FALSE(pace.seems_out_of_step());
    pace.accepted(0, false);
  }
  for (int vote = 0; vote < 6; ++vote) pace.refused();
  EXPECT_TRUE(pace.seems_out_of_step());
}

class Exchange {
 public:
  Exchange(const Topology& topology, const NicHealth& health, const Matrix& matrix, uint32_t scratch_bytes)
      : planner_(as_nccl_uses(topology, health), health),
        hosts_(topology.host_of_rank),
        scratch_(matrix.size(), Bytes(scratch_bytes)),
        sent_(matrix.size()),
        received_(matrix.size()),
        network_bytes(matrix.size()) {
    CountTally tally(topology);
    std::map<int, AgreedCounts> agreed;
    for (size_t rank = 0; rank < matrix.size(); ++rank) {
      for (size_t peer = 0; peer < matrix.size(); ++peer) {
        Bytes& message = sent_[rank].emplace_back(matrix[rank][peer]);
        for (size_t i = 0; i < message.size(); ++i)
          message[i] = static_cast<uint8_t>((i + 31 * rank + 7 * peer) % 251 + 1);
        received_[rank].emplace_back(matrix[peer][rank]);
      }
      for (const auto& [to, bytes] : tally.take(static_cast<int>(rank), vote_of(matrix, rank, scratch_bytes))) {
        agreed[to] = AgreedCounts::decode(bytes, topology, to).value();
      }
    }
    load = planner_.load(agreed.at(0).relayable);
    const size_t rounds = relay_rounds(load, scratch_bytes, 0);
    for (const auto& [rank, counts] : agreed) programs_.emplace_back(planner_, rank, counts, rounds);
  }

  void run() {
    ASSERT_GT(programs_.front().groups(), 2U);
    for (size_t number = 0; number < programs_.front().groups(); ++number) run_group(number);
    for (size_t from = 0; from < sent_.size(); ++from) {
      for (size_t to = 0; to < sent_.size(); ++to)
        ASSERT_TRUE(sent_[from][to] == received_[to][from]) << from << " to " << to;
    }
  }

 private:
  std::span<uint8_t> memory_of(size_t rank, const RelayTransfer& transfer) {
    Bytes& buffer = transfer.message == RelayTransfer::kScratch
                        ? scratch_[rank]
                        : (transfer.sends ? sent_ : received_)[rank][transfer.message];
    EXPECT_EQ(transfer.offset % 16, 0U);
    EXPECT_LE(transfer.offset + transfer.bytes, buffer.size());
    return std::span(buffer).subspan(transfer.offset, transfer.bytes);
  }

  // A group's transfers run in any order. Its receives spoil their memory first, so a send that reads it shows.
  void run_group(size_t number) {
    std::map<std::pair<size_t, size_t>, std::deque<std::span<uint8_t>>> receives;
    for (size_t rank = 0; rank < programs_.size(); ++rank) {
      for (const RelayTransfer& each : programs_[rank].group(number)) {
        if (!each.sends) std::ranges::fill(receives[{each.peer, rank}].emplace_back(memory_of(rank, each)), 0);
      }
    }
    std::vector<std::pair<Bytes, std::span<uint8_t>>> copies;
    for (size_t rank = 0; rank < programs_.size(); ++rank) {
      for (const RelayTransfer& each : programs_[rank].group(number)) {
        if (!each.sends) continue;
        auto& due = receives[{rank, each.peer}];
        ASSERT_TRUE(!due.empty() && due.front().size() == each.bytes);
        const std::span<uint8_t> from = memory_of(rank, each);
        copies.emplace_back(Bytes(from.begin(), from.end()), due.front());
        due.pop_front();
        if (hosts_[rank] != hosts_[each.peer]) network_bytes[each.peer] += each.bytes;
      }
    }
    for (const auto& [pair, due] : receives) ASSERT_TRUE(due.empty());
    for (const auto& [from, to] : copies) std::ranges::copy(from, to.begin());
  }

  const RelayPlanner planner_;
  const std::vector<int> hosts_;
  std::vector<RelayProgram> programs_;
  std::vector<Bytes> scratch_;
  std::vector<std::vector<Bytes>> sent_, received_;

 public:
  RelayLoad load;
  std::vector<uint64_t> network_bytes;  // that each rank receives
};

NicHealth slow_nic(NicId nic, double health) { return {std::array{health}, std::array{static_cast<double>(nic)}}; }

TEST(RelayProgram, DeliversDrawnCountsOnDrawnHosts) {
  for (unsigned seed = 0; seed < 150 && !HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937 random(seed);
    Topology topology{{0, 1}, 1 + static_cast<int>(random() % 4)};
    for (size_t more = random() % 8; more > 0; --more) topology.host_of_rank.push_back(static_cast<int>(random() % 3));
    Matrix matrix(topology.host_of_rank.size(), std::vector<uint64_t>(topology.host_of_rank.size()));
    for (auto& row : matrix) {
      for (uint64_t& bytes : row) bytes = random() % 4 == 0 ? 0 : random() % 90'000;
    }
    const NicHealth health = slow_nic(random() % 6, static_cast<double>(random() % 11) / 10);
    Exchange(topology, health, matrix, 40'000 + random() % 400'000).run();
  }
}

TEST(RelayProgram, SpreadsAHotRanksBytesOverTheNicsOfItsHost) {
  constexpr uint64_t kHot = 400'000;
  Matrix matrix(8, std::vector<uint64_t>(8));
  for (size_t from = 0; from < 4; ++from) matrix[from][5] = kHot;
  Exchange exchange(uniform_hosts(2, 4, 4), {}, matrix, 1 << 20);
  exchange.run();
  EXPECT_EQ(exchange.load.direct, 4 * kHot);
  EXPECT_EQ(exchange.load.relayed, kHot);
  EXPECT_TRUE(gains_from_relays(exchange.load, 0));
  EXPECT_FALSE(gains_from_relays(exchange.load, 50'000'000'000)) << "it saves 24 us";
  for (size_t rank = 4; rank < 8; ++rank) EXPECT_EQ(exchange.network_bytes[rank], kHot);
}

TEST(RelayProgram, EvenCountsGainOnlyWithASlowNic) {
  const Matrix matrix(4, std::vector<uint64_t>(4, 300'000));
  EXPECT_FALSE(gains_from_relays(Exchange(uniform_hosts(2, 2, 2), {}, matrix, 1 << 20).load, 0));
  Exchange exchange(uniform_hosts(2, 2, 2), slow_nic(3, 0.5), matrix, 1 << 20);
  exchange.run();
  EXPECT_TRUE(gains_from_relays(exchange.load, 0));
  EXPECT_NEAR(exchange.network_bytes[3], 400'000, 100);
}

TEST(RelayProgram, LongCallsGetDeeperPipelines) {
  const auto rounds = [](uint64_t bytes, uint64_t nic_rate) {
    RelayLoad load;
    load.relayed = bytes;
    return relay_rounds(load, 64 << 20, nic_rate);
  };
  EXPECT_EQ(rounds(2'000'000, 50'000'000'000), 1);
  EXPECT_EQ(rounds(30'000'000, 50'000'000'000), 3);
  EXPECT_EQ(rounds(2'000'000, 1'000'000), 8);
  EXPECT_EQ(rounds(2'000'000, 0), 1);
}

TEST(RelayProgram, SharedNicsGoWithTheRanksInOrder) {
  EXPECT_EQ(as_nccl_uses(uniform_hosts(2, 4, 2), {}).nics, (std::vector<NicId>{0, 0, 1, 1, 2, 2, 3, 3}));
  EXPECT_EQ(as_nccl_uses(uniform_hosts(2, 2, 4), slow_nic(1, 0.5)).nics, (std::vector<NicId>{1, 2, 4, 6}));
}

}  // namespace
}  // namespace theseus::relay_program_test
