// The kernel of transfers, every CUDA thread a fiber, so that a wait that never ends is found for certain.
#include <gtest/gtest.h>

#include <string>

#include "device_run.h"
#include "kernels/transfer.cuh"
#include "transfer_world.h"

namespace theseus::device_transfer_test {
namespace {

using namespace theseus::device;
using testing::FiberRun;
using testing::TransferGeometry;
using testing::TransferWorld;

THESEUS_KERNEL(transfers, TransferRequest, request) {
  THESEUS_SHARED(TransferJob, job);
  transfer(request, job);
}

// The sizes where the protocol changes: empty, LL lines, one slot, several slots.
constexpr size_t kSizes[] = {0, 1, 7, 112, 113, 240, 241, 1000, 5000};

// All pairs, several transfers each, some over several links, by any number of TBs and threads.
TEST(DeviceTransfer, AllPairsWhateverTheGrid) {
  SKIP_WITHOUT_FIBERS();
  for (const uint32_t blocks : {1, 2, 3, 7, 24}) {
    for (const uint32_t threads : {1, 3}) {
      TransferWorld world(3, {});
      for (int from = 0; from < 3; ++from) {
        for (int to = 0; to < 3; ++to) {
          uint32_t turn = static_cast<uint32_t>(from * 3 + to);
          for (const size_t bytes : kSizes) {
            ++turn;
            if (from != to) world.add(from, to, bytes, 1 + turn % 3, turn % 5);
          }
        }
      }
      ASSERT_EQ(FiberRun(blocks).run(world.launches(transfers, blocks, threads)), "");
      ASSERT_TRUE(world.all_arrived()) << blocks << " TBs of " << threads;
    }
  }
}

// One TB serves what would wait for itself if it took it one after the other: both send more than the slots hold
// before they receive.
TEST(DeviceTransfer, OneThreadBlockDoesNotWaitForItself) {
  SKIP_WITHOUT_FIBERS();
  for (uint64_t seed = 0; seed < 20; ++seed) {
    TransferWorld world(2, {});
    world.add(0, 1, 4000, 1);
    world.add(1, 0, 4000, 1);
    ASSERT_EQ(FiberRun(seed).run(world.launches(transfers, 1, 2)), "");
    ASSERT_TRUE(world.all_arrived());
  }
}

TransferWorld* cleared_world = nullptr;

// Rank 1, which comes when rank 0 has begun to send and its lists are gone.
THESEUS_KERNEL(late_transfers, TransferRequest, request) {
  while (!cleared_world->has_sent(0, 1)) THESEUS_PAUSE();
  cleared_world->clear_lists(0);
  THESEUS_SHARED(TransferJob, job);
  transfer(request, job);
}

// Long lists lie in host memory, where every poll would cross PCIe.
TEST(DeviceTransfer, TheListsAreReadAtEntry) {
  SKIP_WITHOUT_FIBERS();
  for (const uint32_t ways : {20U, 50U}) {
    TransferWorld world(2, {});
    world.add(0, 1, 100'000, ways);
    world.add(1, 0, 100'000, ways);
    cleared_world = &world;
    auto launches = world.launches(transfers, 1, 3);
    launches[1].entry = late_transfers;
    ASSERT_EQ(FiberRun(ways).run(launches), "");
    EXPECT_TRUE(world.all_arrived());
    EXPECT_EQ(world.cursors_in_memory(0), 2 * ways - std::min(2 * ways, kSharedCursors));
  }
}

// Message numbers wrap around, in posted words sooner than in lines. Old words that the other protocol left behind are
// not mistaken for new ones.
TEST(DeviceTransfer, OldWordsAreNotTakenForNewOnes) {
  SKIP_WITHOUT_FIBERS();
  const uint64_t starts[] = {0, (1 << 14) - 20, (1 << 15) - 20, (1 << 16) - 20, (1ull << 30) - 20, (1ull << 32) - 20};
  for (const uint64_t start : starts) {
    for (const size_t bytes : {size_t{8}, size_t{200}}) {
      TransferWorld world(2, {.messages = start / 3 * 3, .old_words = start != 0, .old_lines = start > 1 << 29});
      for (int launch = 0; launch < 4; ++launch) {
        // All in lines or all in slots, until the old ones are due.
        for (int turn = 0; turn < 20; ++turn) world.add(0, 1, launch == 3 && turn % 3 == 0 ? 208 - bytes : bytes, 1);
        ASSERT_EQ(FiberRun(7).run(world.launches(transfers, 1, 2)), "") << start << ", " << bytes;
        ASSERT_EQ(world.fault(1), 0u) << start << ", " << bytes;
        ASSERT_TRUE(world.all_arrived()) << start << ", " << bytes;
      }
    }
  }
}

// The receiver reports what it expected and what arrived.
TEST(DeviceTransfer, AMismatchIsReported) {
  SKIP_WITHOUT_FIBERS();
  for (const auto& [sent, expected] : {std::pair{8, 9}, {8, 5000}, {5000, 8}, {0, 1}}) {
    TransferWorld world(2, {});
    world.add(0, 1, static_cast<size_t>(sent), static_cast<size_t>(expected), 1, 0);
    FiberRun run(3);
    run.on_round = [&] {
      if (world.fault(1) != 0) world.abort();
    };
    ASSERT_EQ(run.run(world.launches(transfers, 2, 2)), "");
    ASSERT_EQ(fault_of(world.fault(1)), Fault::OtherTransfer);
    const TransferMismatch& found = world.found(1, fault_block(world.fault(1)));
    EXPECT_EQ(found.own.count, static_cast<U64>(expected));
    EXPECT_EQ(found.other.count, static_cast<U64>(sent));
    EXPECT_EQ(found.own.rank, 1);
    EXPECT_EQ(found.other.rank, 0);
    EXPECT_EQ(world.fault(0), 0u);
  }
}

// A kernel whose peers never arrive returns on abort.
TEST(DeviceTransfer, AnAbortEndsIt) {
  SKIP_WITHOUT_FIBERS();
  TransferWorld world(2, {});
  world.add(0, 1, 5000, 1);
  std::vector<testing::KernelLaunch> launches = world.launches(transfers, 1, 2);
  launches.pop_back();
  FiberRun run(1);
  int rounds = 0;
  run.on_round = [&] {
    if (++rounds == 500) world.abort();
  };
  EXPECT_EQ(run.run(launches), "");
  EXPECT_GE(rounds, 500);
}

}  // namespace
}  // namespace theseus::device_transfer_test
