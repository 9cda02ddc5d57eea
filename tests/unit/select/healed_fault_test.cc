#include "select/tuning/healed_fault.h"

#include <gtest/gtest.h>

namespace theseus::healed_fault_test {
namespace {

constexpr uint64_t kFull = NicHealth::kFullSpeed;
constexpr uint64_t kBackoff = HealedFault::kBackoffUs;

StudySummary settled_on(size_t entrant) {
  StudySummary summary;
  summary.settled = true;
  summary.running = entrant;
  return summary;
}

TEST(HealedFault, AVerdictHoldsWhileTheSpeedOnlyWavers) {
  HealedFault fault(kFull / 2);
  for (const uint64_t speed : {kFull / 3, kFull - 1}) {
    fault.follow(speed, false, 1);
    for (const size_t winner : {0, 1}) EXPECT_FALSE(fault.outdates(settled_on(winner), 10 * kBackoff));
  }
}

TEST(HealedFault, AFarSlowerOrDeadNicIsJudgedAnew) {
  for (const auto& [first, then] : {std::pair(kFull / 2, kFull / 5), std::pair(kFull / 100, (kFull / 100) - 1)}) {
    HealedFault fault(first);
    fault.follow(then, true, 1);
    EXPECT_TRUE(fault.outdates(settled_on(0), 1)) << first;
  }
}

TEST(HealedFault, AWinEndsWithTheFaultAndALossAfterTheBackoff) {
  HealedFault fault(kFull / 2);
  fault.follow(kFull, true, 5);
  EXPECT_TRUE(fault.outdates(settled_on(1), 5));
  fault.follow(kFull, false, kBackoff);
  EXPECT_FALSE(fault.outdates(settled_on(0), kBackoff + 5));
  EXPECT_TRUE(fault.outdates(settled_on(0), kBackoff + 6));
}

TEST(HealedFault, ATieHoldsOnlyNearItsSpeedAndAClearLossLonger) {
  for (const auto& [offered, is_tie] : {std::pair(1.02, true), std::pair(1.3, false), std::pair(0.0, false)}) {
    StudySummary lost = settled_on(0);
    lost.entrants.resize(2);
    lost.entrants[0].measured = 1;
    lost.entrants[1].measured = offered;
    HealedFault fault(kFull / 10);
    fault.take_verdict(lost);
    fault.follow(kFull / 8, true, 1);
    EXPECT_FALSE(fault.outdates(lost, 1));
    for (const uint64_t speed : {kFull / 2, kFull}) {
      fault.follow(speed, true, 2);
      EXPECT_EQ(fault.outdates(lost, 2), is_tie) << offered;
    }
  }
}

TEST(HealedFault, AFaultThatReturnsRestartsTheBackoff) {
  HealedFault fault(kFull / 2);
  fault.follow(kFull, false, 1);
  fault.follow(kFull / 2, false, 2);
  fault.follow(kFull, false, kBackoff);
  EXPECT_FALSE(fault.outdates(settled_on(0), 2 * kBackoff));
}

TEST(HealedFault, ASlowPathEndsWithItsSchedule) {
  HealedFault fault(kFull);
  fault.follow(kFull, true, 1);
  EXPECT_FALSE(fault.outdates(settled_on(1), 2 * kBackoff));
  fault.follow(kFull, false, 2 * kBackoff);
  EXPECT_TRUE(fault.outdates(settled_on(1), 2 * kBackoff));
  EXPECT_TRUE(fault.outdates(settled_on(0), 4 * kBackoff));
}

}  // namespace
}  // namespace theseus::healed_fault_test
