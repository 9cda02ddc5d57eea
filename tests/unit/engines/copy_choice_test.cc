// The ranks of a host choose the same way of copying, from the times that they are given.
#include "engines/host/execution/copy_choice.h"

#include <gtest/gtest.h>

#include <array>
#include <map>

namespace theseus::copy_choice_test {
namespace {

using Times = std::array<uint64_t, kCopyWays>;

class CopyChoices : public ::testing::Test {
 protected:
  // How often each way has run. Rank 1 always waits for a late rank 0, the longer the faster the way is.
  std::map<CopyWay, int> run(int requests, size_t bytes, const Times& times, bool may_fetch = true) {
    std::map<CopyWay, int> counts;
    for (int request = 0; request < requests; ++request) {
      const CopyChoice::Pick late = ranks_[0].next(Collective::AllGather, bytes, may_fetch);
      const CopyChoice::Pick early = ranks_[1].next(Collective::AllGather, bytes, may_fetch);
      EXPECT_EQ(late.way, early.way);
      ++counts[late.way];
      if (late.timed) ranks_[0].record(times.at(static_cast<size_t>(late.way)));
      if (early.timed) ranks_[1].record(1'000'000 - 10 * times.at(static_cast<size_t>(early.way)));
    }
    return counts;
  }

  std::unique_ptr<Segment> segment_ = Segment::create({.ranks = 2}).value();
  std::array<CopyChoice, 2> ranks_ = {CopyChoice(*segment_, 0), CopyChoice(*segment_, 1)};
};

TEST_F(CopyChoices, FollowTheFastestWayAsItChanges) {
  EXPECT_GT(run(512, 4 << 20, {100, 200, 300})[CopyWay::Fetch], 470);
  EXPECT_GT(run(512, 4 << 20, {300, 200, 100})[CopyWay::Streamed], 490);
  EXPECT_GT(run(512, 4 << 20, {300, 100, 200})[CopyWay::Slots], 490);
}

TEST_F(CopyChoices, FetchOnlyIfClearlyFasterAndReconsiderItSooner) {
  EXPECT_GT(run(512, 4 << 20, {100, 110, 300})[CopyWay::Slots], 490);
  EXPECT_GT(run(128, 4 << 20, {100, 200, 300})[CopyWay::Fetch], 110);
  EXPECT_GT(run(128, 4 << 20, {300, 100, 200})[CopyWay::Slots], 110);
}

TEST_F(CopyChoices, TryOnlyWhatIsAllowed) {
  EXPECT_EQ(run(100, 1 << 20, {300, 200, 100})[CopyWay::Streamed], 0);
  EXPECT_EQ(run(100, 8 << 20, {100, 200, 300}, /*may_fetch=*/false)[CopyWay::Fetch], 0);
}

}  // namespace
}  // namespace theseus::copy_choice_test
