#include "transport/verbs/queue_pair_set.h"

#include <gtest/gtest.h>

#include <array>
#include <string>

namespace theseus::verbs::queue_pair_set_test {
namespace {

struct Driven : QueuePairSet {
  explicit Driven(const Options& options) : QueuePairSet(options, 0) {}

  // Such as "open 1, failed 0, ": of a pair, or of a path.
  std::string actions() {
    constexpr std::array kWords = {"open ", "probe ", "destroy ", "failed ", "recovered "};
    std::string text;
    while (const auto action = next_action()) {
      text += kWords.at(static_cast<size_t>(action->kind));
      text += std::to_string(action->pair != 0 ? action->pair : action->path) + ", ";
      if (action->kind == Action::Kind::Probe) ++find(action->pair)->posted;
      if (action->kind == Action::Kind::Destroy) forget(action->pair);
    }
    return text;
  }
  std::string after(int milliseconds, const Conditions& conditions = {}) {
    std::string text = actions();
    for (; milliseconds > 0; milliseconds -= 50) {
      tick(now += 50'000'000, conditions);
      text += actions();
    }
    return text;
  }
  std::string bring_up(uint32_t id) {
    Pair& pair = *find(id);
    connected(pair);
    const std::string text = actions();
    pair.acknowledged = pair.posted;
    drained(pair);
    return text + actions();
  }

  uint64_t now = 0;
};

TEST(QueuePairSet, AFailedPathIsRetriedWithOnePairAndBackoff) {
  Driven set({.pairs_per_path = 2, .stop_together = true});
  set.want(1, {});
  EXPECT_EQ(set.ready(), 0U);
  EXPECT_EQ(set.bring_up(1), "open 1, open 2, probe 1, ");
  EXPECT_EQ(set.ready(), 1U);
  set.fail(*set.find(1), Status::remote("broken"));
  EXPECT_EQ(set.after(100), "destroy 1, destroy 2, failed 0, open 3, ");
  set.fail(*set.find(3), Status::remote("again"));
  EXPECT_EQ(set.after(150), "destroy 3, ");
  EXPECT_EQ(set.after(50), "open 4, ");
  EXPECT_EQ(set.bring_up(4), "probe 4, recovered 0, ");
  EXPECT_EQ(set.after(50), "open 5, ");
}

TEST(QueuePairSet, TheLastPathIsGivenUpOnlyForAnotherWay) {
  for (const bool has_fallback : {false, true}) {
    Driven set({.paths = 2, .has_fallback = has_fallback});
    set.want(1, {});
    set.bring_up(1);
    ++set.find(1)->posted;
    EXPECT_EQ(set.after(2500), "");
    EXPECT_EQ(set.after(100), has_fallback ? "destroy 1, failed 0, " : "");
    EXPECT_EQ(set.troubled(), 1U);
    if (has_fallback) continue;
    set.want(3, {});
    set.bring_up(2);
    EXPECT_EQ(set.after(50), "destroy 1, failed 0, ");
  }
}

TEST(QueuePairSet, APauseOfTheProcessIsNoStall) {
  Driven set({.has_fallback = true});
  set.want(1, {});
  set.bring_up(1);
  ++set.find(1)->posted;
  set.after(100);
  set.now += 60'000'000'000;
  EXPECT_EQ(set.after(100), "");
}

TEST(QueuePairSet, APathThatHasFailedForOthersStallsSooner) {
  Driven set({.paths = 2});
  set.want(1, {});
  set.bring_up(1);
  ++set.find(1)->posted;
  set.after(500);
  EXPECT_EQ(set.troubled(), 0U);
  set.after(50, {.suspect = 1});
  EXPECT_EQ(set.troubled(), 1U);
}

TEST(QueuePairSet, NothingOpensWhileThePortIsDownOrTheSetIsParked) {
  Driven set({.has_fallback = true});
  set.want(1, {});
  set.bring_up(1);
  set.set_port(0, Status::remote("down"));
  EXPECT_EQ(set.after(5000), "destroy 1, failed 0, ");
  set.set_port(0, {});
  EXPECT_EQ(set.after(50), "open 2, ");
  set.bring_up(2);
  set.park();
  EXPECT_EQ(set.after(5000), "destroy 2, ");
  set.want(1, {});
  EXPECT_EQ(set.actions(), "open 3, ");
}

TEST(QueuePairSet, APairOutlivesAFlapUnlessAnotherPathHasJustWorked) {
  Driven set({.paths = 2});
  set.want(3, {});
  set.bring_up(1);
  set.bring_up(2);
  set.after(1000);
  set.set_port(0, Status::remote("down"));
  EXPECT_EQ(set.after(1000), "failed 0, ");
  set.set_port(0, {});
  EXPECT_EQ(set.after(1000), "recovered 0, ");
  ++set.find(1)->posted;
  set.set_port(0, Status::remote("down"));
  EXPECT_EQ(set.after(50), "failed 0, probe 2, ");
  ++set.find(2)->acknowledged;
  set.after(50);
  set.set_port(0, Status::remote("down"));
  EXPECT_EQ(set.actions(), "destroy 1, ");
}

TEST(QueuePairSet, APairOfAnEarlierClassStaysUntilItIsLongUnused) {
  Driven set({});
  set.want(1, {});
  set.bring_up(1);
  set.want(1, {.traffic_class = 32});
  EXPECT_EQ(set.bring_up(2), "open 2, probe 2, ");
  EXPECT_EQ(set.after(9000), "");
  EXPECT_EQ(set.after(2000), "destroy 1, ");
}

}  // namespace
}  // namespace theseus::verbs::queue_pair_set_test
