#include "transport/shm/store_choice.h"

#include <gtest/gtest.h>

#include <utility>

namespace theseus::store_choice_test {
namespace {

constexpr int kMessages = 512;

// Returns how many of them were streamed. The first trial of a streaming store is interrupted.
int streamed_among_messages(StoreChoice& choice, uint64_t ordinary_ns, uint64_t streaming_ns) {
  int streamed = 0;
  bool interrupts = true;
  for (int message = 0; message < kMessages; ++message) {
    const StoreChoice::Pick pick = choice.next();
    streamed += pick.streams ? 1 : 0;
    if (!pick.timed) continue;
    const uint64_t lost = pick.streams && std::exchange(interrupts, false) ? 1'000'000 : 0;
    choice.record((pick.streams ? streaming_ns : ordinary_ns) + lost, 128 << 10);
  }
  return streamed;
}

TEST(StoreChoice, FollowsTheCoresApartAndBack) {
  StoreChoice choice;
  EXPECT_EQ(streamed_among_messages(choice, 3'000, 5'000), 2);
  EXPECT_GT(streamed_among_messages(choice, 20'000, 5'000), kMessages - 20);
  EXPECT_EQ(streamed_among_messages(choice, 20'000, 5'000), kMessages - 2);
  EXPECT_LT(streamed_among_messages(choice, 3'000, 5'000), 20);
}

TEST(StoreChoice, StreamsOnlyForAClearGain) {
  StoreChoice choice;
  EXPECT_EQ(streamed_among_messages(choice, 5'000, 3'000), 2);
}

TEST(StoreChoice, ComparesMessagesOfAnySizeByTheByte) {
  StoreChoice choice;
  for (int message = 0; message < kMessages; ++message) {
    const StoreChoice::Pick pick = choice.next();
    const size_t bytes = pick.streams ? 16 << 10 : 128 << 10;
    if (pick.timed) choice.record(bytes / 16, bytes);
  }
  EXPECT_FALSE(choice.streams());
}

// Both ways are equally fast here, but a fixed cost makes short messages slower by the byte.
TEST(StoreChoice, IsNotMisledByLongAndShortMessagesInTurn) {
  for (const int short_ones : {0, 1}) {
    StoreChoice choice;
    for (int message = 0; message < kMessages; ++message) {
      const size_t bytes = message % 2 == short_ones ? 16 << 10 : 128 << 10;
      if (choice.next().timed) choice.record(10'000 + bytes / 16, bytes);
    }
    EXPECT_FALSE(choice.streams()) << short_ones;
  }
}

}  // namespace
}  // namespace theseus::store_choice_test
