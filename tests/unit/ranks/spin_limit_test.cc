#include "ranks/spin_limit.h"

#include <gtest/gtest.h>

#include <vector>

namespace theseus::spin_limit_test {
namespace {

constexpr int kNever = 1000;

// Returns the empty polls before each sleep or message, for messages that come after so many polls.
std::vector<int> empty_polls_before(const std::vector<int>& arrivals, int most = 40) {
  SpinLimit limit;
  std::vector<int> counts;
  for (const int arrival : arrivals) {
    int polls = 1;
    while (limit.allows(polls, most) && polls < arrival) ++polls;
    counts.push_back(polls);
  }
  return counts;
}

TEST(SpinLimit, FallsWhilePollingFindsNothing) {
  EXPECT_EQ(empty_polls_before(std::vector(7, kNever)), (std::vector{40, 20, 10, 5, 2, 2, 2}));
}

TEST(SpinLimit, StaysWhilePollingPays) {
  EXPECT_EQ(empty_polls_before({30, 30, kNever, 10, 30}), (std::vector{30, 30, 40, 10, 30}));
}

TEST(SpinLimit, RisesWhenPollingPaysAgain) {
  EXPECT_EQ(empty_polls_before({kNever, kNever, kNever, kNever, kNever, 1, 1, 1, 1, kNever}).back(), 40);
}

TEST(SpinLimit, NeverExceedsTheSetting) {
  for (const int most : {0, 1}) EXPECT_EQ(empty_polls_before({kNever, 5, kNever}, most), (std::vector{1, 1, 1}));
}

}  // namespace
}  // namespace theseus::spin_limit_test
