#include "profiler/kernel_times.h"

#include <gtest/gtest.h>

#include "drivers/nccl/stamp_guard.h"
#include "profiler/abi.h"
#include "profiler/event_mask.h"

namespace theseus::profiler {
namespace {

class KernelStamps : public testing::Test {
 protected:
  static constexpr uint64_t kGpuAhead = 1'000'000'000'000;

  uint32_t launch(Collective collective, uint64_t bytes, int channels) {
    times_.begin_launch();
    return times_.launch(collective, bytes, channels);
  }
  void stamp(uint32_t ticket, uint64_t begin, uint64_t end) {
    times_.start_channel(ticket, kGpuAhead + begin);
    times_.stop_channel(ticket, kGpuAhead + end, end);
  }
  std::string ended() {
    std::vector<TimedCall> calls;
    times_.collect(1000, calls);
    std::ostringstream text;
    for (const TimedCall& call : calls) {
      if (!call.is_missing) text << call.bytes << ":" << call.begin_ns << "-" << call.end_ns << " ";
      if (call.is_missing) text << "missing ";
    }
    return text.str();
  }

  GpuClock clock_;
  KernelTimes times_{{.communicator = 7, .ranks = 2}, clock_};
};

TEST_F(KernelStamps, ACallLastsUntilItsLastChannelEnds) {
  const uint32_t call = launch(Collective::AllReduce, 8, 2);
  stamp(call, 11, 20);
  EXPECT_EQ(ended(), "");
  stamp(call, 10, 50);
  EXPECT_EQ(ended(), "8:10-50 ");
}

TEST_F(KernelStamps, ACallWithoutStampsDoesNotHoldUpTheOthersForEver) {
  launch(Collective::AllReduce, 8, 1);
  for (int call = 0; call < 64; ++call) stamp(launch(Collective::AllReduce, 16, 1), 10, 20);
  EXPECT_TRUE(ended().ends_with("16:10-20 missing "));
}

TEST_F(KernelStamps, TheTransfersOfAKernelAreOneCall) {
  stamp(launch(Collective::SendRecv, 8, 1), 10, 20);
  stamp(times_.launch(Collective::SendRecv, 8, 1), 11, 30);
  stamp(launch(Collective::SendRecv, 16, 1), 40, 50);
  EXPECT_EQ(ended(), "8:10-30 16:40-50 ");
}

TEST(EventMask, StepsRestOnlyAfterASampleAndNeverInACapture) {
  EventMask events;
  int mask = 0;
  events.add(&mask, 23207, 2);
  for (int period = 0; period < 8; ++period) {
    events.begin_period(true, 0);
    EXPECT_TRUE(mask & kProxyStep);
  }
  events.begin_period(true, 100);
  EXPECT_FALSE(mask & kProxyStep);
  events.capture();
  EXPECT_EQ(mask, kProxyOperation | kProxyStep | kKernelChannel);
  for (int period = 0; period < 4; ++period) events.begin_period(true, 100);
  EXPECT_EQ(mask, kProxyOperation | kKernelChannel);
}

TEST(EventMask, KernelsAreNotTimedWhereThatCouldHarm) {
  const auto times = [](int version, bool captures, uint64_t ns_between_launches) {
    EventMask events;
    int mask = 0;
    events.add(&mask, version, 2);
    if (captures) events.capture();
    for (uint64_t launch = 1; launch < 50'000; ++launch) events.count_launch(launch * ns_between_launches);
    return (mask & kKernelChannel) != 0;
  };
  EXPECT_TRUE(times(23207, false, 1'000'000));
  EXPECT_FALSE(times(23102, false, 1'000'000));
  EXPECT_TRUE(times(23207, true, 100'000)) << "a graph has stamps, so all calls need them";
  EXPECT_FALSE(times(23207, false, 100'000));
}

TEST(EventMask, AnOlderReleaseTimesKernelsOnlyBehindTheGuard) {
  for (const bool is_guarded : {false, true}) {
    EventMask events;
    int mask = 0;
    events.add(&mask, 22809, 2, is_guarded);
    EXPECT_EQ((mask & kKernelChannel) != 0, is_guarded);
    events.stop_timing();
    events.add(&mask, 22809, 2, is_guarded);
    EXPECT_FALSE(mask & kKernelChannel);
  }
}

TEST(EventMask, StampsReturnAfterTheLastPause) {
  EventMask events;
  int mask = 0;
  events.add(&mask, 22809, 2, /*is_guarded=*/true);
  for (const bool begins : {true, true, false}) {
    events.pause_timing(begins);
    EXPECT_FALSE(mask & kKernelChannel);
  }
  events.pause_timing(false);
  EXPECT_TRUE(mask & kKernelChannel);
}

TEST(StampGuard, KnowsTheTransfersThatOnlyTheGpuCounts) {
  const auto shifts = [](Collective collective, size_t bytes, int peer) {
    return nccl::may_shift_stamps({collective, true, nullptr, nullptr, bytes, DataType::Uint8, 0, peer, nullptr}, 0);
  };
  EXPECT_FALSE(shifts(Collective::Broadcast, 8, 0));
  EXPECT_FALSE(shifts(Collective::SendRecv, 8, 1));
  EXPECT_FALSE(shifts(Collective::SendRecv, 2 << 20, 1));
  EXPECT_TRUE(shifts(Collective::SendRecv, (2 << 20) + 1, 1)) << "31 parts of 68 KiB leave nothing for the 32nd";
  EXPECT_TRUE(shifts(Collective::SendRecv, 8, 0));
  EXPECT_TRUE(shifts(Collective::AllToAll, 8, 1));
}

TEST(EventMask, OnlyGraphsBetweenHostsGetStamps) {
  for (const int hosts : {1, 2}) {
    EventMask events;
    int mask = 0;
    events.add(&mask, 23207, 4);
    events.add(&mask, 23207, hosts);
    EXPECT_TRUE(mask & kKernelChannel);
    events.expect_capture();
    EXPECT_EQ((mask & kKernelChannel) != 0, hosts > 1);
    events.note_transfer();
    events.expect_capture();
    EXPECT_FALSE(mask & kKernelChannel);
  }
}

}  // namespace
}  // namespace theseus::profiler
