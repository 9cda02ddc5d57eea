// Ranks that mix host and GPU memory in a call are found, and no others. On the real NCCL: test_memory_kinds.py.
#include "runtime/memory_kinds.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

namespace theseus::memory_kinds {
namespace {

std::vector<MemoryKinds> ranks_of(int count) {
  std::vector<MemoryKinds> ranks;
  ranks.reserve(count);
  for (int rank = 0; rank < count; ++rank) ranks.emplace_back(rank, count);
  return ranks;
}

// Delivers all reports, and returns whether a rank then finds a mismatch.
bool finds_mismatch(std::vector<MemoryKinds>& ranks) {
  for (size_t source = 0; source < ranks.size(); ++source) {
    while (const auto report = ranks[source].take_report()) {
      ranks[report->destination].receive(static_cast<int>(source), report->message);
    }
  }
  return std::ranges::any_of(ranks, [](MemoryKinds& rank) { return rank.compare().comparisons > 0; });
}

constexpr unsigned kCalls = 5;

// Bit n of `kinds`: call n has GPU memory.
bool is_on_gpu(unsigned kinds, unsigned call) { return ((kinds >> call) & 1U) != 0; }

TEST(MemoryKinds, FindsEveryCollectiveOfThreeRanksThatIsLeftWithoutAMatch) {
  for (unsigned all = 0; all < 1U << (3 * kCalls); ++all) {
    std::vector<MemoryKinds> ranks = ranks_of(3);
    std::vector<int> gpu_calls(3);
    for (unsigned call = 0; call < 3 * kCalls; ++call) {
      ranks[call / kCalls].add_collective(is_on_gpu(all, call));
      gpu_calls[call / kCalls] += is_on_gpu(all, call) ? 1 : 0;
    }
    ASSERT_EQ(finds_mismatch(ranks), std::ranges::count(gpu_calls, gpu_calls[0]) != 3) << all;
  }
}

TEST(MemoryKinds, CallsInOppositeOrdersAreNoLastingMismatch) {
  std::vector<MemoryKinds> ranks = ranks_of(2);
  for (int round = 0; round < 3; ++round) {
    ranks[0].add_collective(/*on_gpu=*/false);
    ranks[1].add_collective(/*on_gpu=*/true);
    EXPECT_TRUE(finds_mismatch(ranks));
    EXPECT_EQ(ranks[1].compare().comparisons, 2);
    ranks[0].add_collective(/*on_gpu=*/true);
    ranks[1].add_collective(/*on_gpu=*/false);
  }
  EXPECT_FALSE(finds_mismatch(ranks));
}

TEST(MemoryKinds, AHostMessageMayWaitWhileGpuMessagesPassIt) {
  std::vector<MemoryKinds> ranks = ranks_of(2);
  ranks[0].add_transfer(/*sends=*/true, 1, /*on_gpu=*/false);
  for (int step = 0; step < 3; ++step) {
    ranks[1].add_transfer(/*sends=*/false, 0, /*on_gpu=*/true);
    EXPECT_TRUE(finds_mismatch(ranks));
    EXPECT_EQ(ranks[1].compare().comparisons, 2);
    ranks[0].add_transfer(/*sends=*/true, 1, /*on_gpu=*/true);
  }
  EXPECT_FALSE(finds_mismatch(ranks));
}

TEST(MemoryKinds, AMismatchBeginsAnewWhileARankCatchesUp) {
  std::vector<MemoryKinds> ranks = ranks_of(2);
  ranks[0].add_collective(/*on_gpu=*/false);
  ranks[0].add_collective(/*on_gpu=*/false);
  ranks[1].add_collective(/*on_gpu=*/true);
  EXPECT_TRUE(finds_mismatch(ranks));
  ranks[1].add_collective(/*on_gpu=*/false);
  EXPECT_EQ(ranks[1].compare().comparisons, 1);
}

TEST(MemoryKinds, AReportCanBeWithdrawn) {
  std::vector<MemoryKinds> ranks = ranks_of(2);
  ranks[0].add_collective(/*on_gpu=*/false);
  ranks[1].add_collective(/*on_gpu=*/true);
  EXPECT_TRUE(finds_mismatch(ranks));
  ranks[0].withdraw();
  EXPECT_FALSE(finds_mismatch(ranks));
}

TEST(MemoryKinds, ARankMayBeAheadByAnyNumberOfCalls) {
  for (unsigned kinds = 0; kinds < 1U << kCalls; ++kinds) {
    for (unsigned lead = 0; lead <= kCalls; ++lead) {
      std::vector<MemoryKinds> ranks = ranks_of(2);
      for (unsigned call = 0; call < kCalls + lead; ++call) {
        if (call < kCalls) ranks[0].add_collective(is_on_gpu(kinds, call));
        if (call >= lead) ranks[1].add_collective(is_on_gpu(kinds, call - lead));
        ASSERT_FALSE(finds_mismatch(ranks)) << kinds << " " << lead << " " << call;
      }
    }
  }
}

TEST(MemoryKinds, ATransferIsComparedWithItsOtherEndOnly) {
  for (const bool host_sends : {false, true}) {
    std::vector<MemoryKinds> ranks = ranks_of(3);
    ranks[2].add_transfer(host_sends, 0, /*on_gpu=*/false);
    ranks[0].add_collective(/*on_gpu=*/true);
    ranks[0].add_transfer(host_sends, 2, /*on_gpu=*/true);
    ranks[0].add_transfer(!host_sends, 1, /*on_gpu=*/true);
    EXPECT_FALSE(finds_mismatch(ranks));
    ranks[0].add_transfer(!host_sends, 2, /*on_gpu=*/true);
    EXPECT_EQ(ranks[0].compare().comparisons, 1);
    EXPECT_NE(ranks[0].compare().message.find("rank 2 passes host memory and rank 0 GPU memory to a send"),
              std::string::npos);
  }
}

TEST(MemoryKinds, ReportsBeginWithAHostCallAndCoverAllCallsSinceTheLast) {
  MemoryKinds rank(0, 2);
  rank.add_collective(/*on_gpu=*/true);
  EXPECT_FALSE(rank.take_report().has_value());
  rank.add_collective(/*on_gpu=*/false);
  rank.add_collective(/*on_gpu=*/false);
  EXPECT_TRUE(rank.take_report().has_value());
  EXPECT_FALSE(rank.take_report().has_value());
}

TEST(MemoryKinds, IgnoresAMalformedReport) {
  std::vector<MemoryKinds> ranks = ranks_of(2);
  ranks[0].add_transfer(/*sends=*/false, 1, /*on_gpu=*/false);
  ranks[1].add_transfer(/*sends=*/true, 0, /*on_gpu=*/true);
  const std::string valid = ranks[0].take_report().value_or(MemoryKinds::Report{}).message;
  for (const std::string& message : {valid.substr(0, valid.size() - 1), valid + "x", "\7" + valid.substr(1)}) {
    ranks[1].receive(0, message);
    EXPECT_EQ(ranks[1].compare().comparisons, 0);
  }
  ranks[1].receive(0, valid);
  EXPECT_EQ(ranks[1].compare().comparisons, 1);
}

}  // namespace
}  // namespace theseus::memory_kinds
