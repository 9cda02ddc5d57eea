// What a communicator launches: slices of one plan on many TBs, and one kernel for a group.
#include <gtest/gtest.h>

#include <memory>
#include <vector>

#include "drivers/cuda/emu/emu.h"
#include "gpu_ranks.h"

namespace theseus {
namespace {

using testing::CollectiveCase;
using testing::GpuBuffers;
using testing::GpuRanks;

// The cases as one group on all ranks.
void expect_right_together(GpuRanks& ranks, const std::vector<CollectiveCase>& cases) {
  std::vector<std::unique_ptr<GpuBuffers<float>>> buffers;
  for (const CollectiveCase& test : cases) {
    for (int rank = 0; rank < ranks.size(); ++rank) {
      buffers.push_back(std::make_unique<GpuBuffers<float>>(test, rank, ranks.device(rank)));
    }
  }
  group_start();
  auto own = buffers.begin();
  for (const CollectiveCase& test : cases) {
    for (int rank = 0; rank < ranks.size(); ++rank) {
      CollectiveCall call = (*own++)->call(test);
      call.stream = ranks.stream(rank).get();
      EXPECT_OK(ranks[rank].submit(call));
    }
  }
  EXPECT_OK(group_end());
  for (int rank = 0; rank < ranks.size(); ++rank) EXPECT_OK(ranks.stream(rank).wait());
  for (const auto& each : buffers) EXPECT_EQ(each->difference(), "");
}

TEST(GpuLaunches, LargeUnevenRequestsRunOnAllSlices) {
  GpuRanks ranks({0, 1, 2});
  for (const Collective collective : {Collective::AllReduce, Collective::AllGather, Collective::Broadcast}) {
    expect_right_together(ranks, {{collective, 3, collective == Collective::AllReduce ? 2'500'001U : 900'001U}});
  }
}

TEST(GpuLaunches, TheCollectivesOfAGroupShareOne) {
  GpuRanks ranks({0, 1});
  cuda::EmulatorFaults& faults = testing::emulator().faults();
  faults.fail_launches(2, 1);  // a third launch would fail
  expect_right_together(ranks, {{Collective::AllReduce, 2, 5},
                                {Collective::AllGather, 2, 200'001},
                                {Collective::ReduceScatter, 2, 3000},
                                {Collective::Broadcast, 2, 77}});
  faults.fail_launches(0, 0);
}

TEST(GpuLaunches, AGroupEndsOnAStreamWithFewMultiprocessors) {
  GpuRanks ranks({0, 1});
  EXPECT_OK(testing::emulator().set_partition(0, ranks.stream(0).get(), 1));
  expect_right_together(ranks, {{Collective::AllReduce, 2, 500'000}, {Collective::AllGather, 2, 200'001}});
}

TEST(GpuLaunches, ALongGroupTakesSeveral) {
  GpuRanks ranks({0, 1});
  expect_right_together(ranks, std::vector<CollectiveCase>(60, {Collective::AllReduce, 2, 1500}));
}

}  // namespace
}  // namespace theseus
