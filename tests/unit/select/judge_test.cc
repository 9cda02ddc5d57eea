// What the tuner keeps where ranks are late, where a variant lets one finish early, and where it has switched first.
#include <algorithm>
#include <cstdlib>
#include <fstream>
#include <iostream>

#include "unit/select/study_job.h"

namespace theseus::study_test {
namespace {

constexpr unsigned kFirstSeed = 1000;
constexpr unsigned kRuns = 400;
constexpr double kTransfer = 0.02;

// Of one call, in units of the usual transfer: the time of the rank that came last, and of the one that came first.
using Lateness = std::vector<std::pair<double, double>>;

// THESEUS_TEST_LATENESS may name a file of such pairs from a real job. In the model, the wait is 15 transfers on
// average.
const Lateness& lateness() {
  static const Lateness calls = [] {
    Lateness found;
    if (const char* const file = std::getenv("THESEUS_TEST_LATENESS")) {
      std::ifstream in(file);
      for (double last = 0, first = 0; in >> last >> first;) found.emplace_back(last, first);
      return found;
    }
    std::mt19937 random(1);
    for (int i = 0; i < 1000; ++i) {
      const double last = std::lognormal_distribution(0.0, 0.03)(random);
      found.emplace_back(last, last + std::gamma_distribution(3.0, 5.0)(random));
    }
    return found;
  }();
  return calls;
}

// A drawn rank comes last. Times jitter by 3 % more, and the first call after a change of variant takes 15 % longer.
Times with_late_ranks(Times exact, unsigned seed) {
  return [exact = std::move(exact), random = std::mt19937(seed), before = Variant(), late = size_t{0}, factor = 1.0,
          wait = 0.0](const Variant& variant, size_t rank) mutable {
    if (rank == 0) {
      const auto [last, first] = lateness().at(random() % std::max<size_t>(lateness().size(), 1));
      factor = last * std::lognormal_distribution(0.0, 0.03)(random) *
               (std::exchange(before, variant) == variant ? 1 : 1.15);
      wait = first - last;
      late = random() % 3;
    }
    return kTransfer * ((exact(variant, rank) * factor) + (rank == late ? 0 : wait));
  };
}

double share_of_runs(const std::function<bool(unsigned seed)>& holds) {
  double runs = 0;
  for (unsigned seed = kFirstSeed; seed < kFirstSeed + kRuns; ++seed) runs += holds(seed) ? 1 : 0;
  std::cout << runs << " of " << kRuns << " runs\n";
  return runs / kRuns;
}

// The time of what a job keeps, where the default takes 1.
double kept_among(std::vector<double> others, unsigned seed) {
  std::ranges::shuffle(others, std::mt19937(seed));
  std::map<std::string, double> seconds{{"default", 1}};
  Job job({});
  for (const double each : others) {
    seconds[std::to_string(each)] = each;
    job.enter({.name = std::to_string(each), .published = others.size() == 1});
  }
  job.settle(with_late_ranks(by_label(seconds), seed));
  return seconds.at(job.running());
}

TEST(Judge, TakesAThreefoldGainWithinThreeCalls) {
  EXPECT_GE(share_of_runs([](unsigned seed) {
              Job job({}, {}, 0);
              job.enter(published("found"));
              const Times times = with_late_ranks(by_label({{"default", 1}}, 1.0 / 3), seed);
              while (job.request(times) != "found") {
              }
              for (int call = 0; call < 3; ++call) job.request(times);
              return job.summary().settled && job.running() == "found";
            }),
            0.95);
}

TEST(Judge, FindsAGainOfATenthInFourRunsOfFive) {
  EXPECT_GE(share_of_runs([](unsigned seed) { return kept_among({0.9}, seed) < 1; }), 0.8);
  EXPECT_GE(
      share_of_runs([](unsigned seed) { return kept_among({0.9, 1, 1.04, 1.08, 1.1, 1.15, 1.3, 1.8}, seed) < 1; }),
      0.8);
}

TEST(Judge, KeepsALoserInUnderOneRunOfAHundred) {
  EXPECT_LT(share_of_runs([](unsigned seed) { return kept_among({1.1}, seed) > 1; }), 0.01);
  EXPECT_LT(
      share_of_runs([](unsigned seed) { return kept_among({1.04, 1.05, 1.06, 1.08, 1.1, 1.15, 1.3, 1.8}, seed) > 1; }),
      0.01);
}

// Only the longest times count there, so it can do no better than its odds.
TEST(Judge, LateRanksRarelyDecideABroadcast) {
  EXPECT_LT(share_of_runs([](unsigned seed) {
              Job job({}, {}, 1, Collective::Broadcast);
              job.enter(published("other"));
              job.settle(with_late_ranks(by_label({{"default", 1}}, 1.1), seed));
              return job.running() == "other";
            }),
            0.05);
}

TEST(Judge, AChoiceThatCannotRunBeatsNothing) {
  Job job({});
  const Times times = by_label({{"default", 0.3}}, 0.1);
  job.enter(published("first"));
  job.settle(times);
  job.enter(published("second"));
  job.settle(times, [](size_t entrant) { return entrant != 1; });
  EXPECT_EQ(job.running(), "second");
}

TEST(Judge, SeesTheTransferInBlocksOfShortCalls) {
  EXPECT_GE(share_of_runs([](unsigned seed) {
              Job job({"other"});
              job.pause = 0.1;
              const Times times = with_late_ranks(by_label({{"default", 1}}, 0.75), seed);
              job.settle([&](const Variant& variant, size_t rank) { return times(variant, rank) / 200; });
              return job.running() == "other";
            }),
            0.8);
}

TEST(Judge, LeavesOutTheWaitForARankThatIsAlwaysLate) {
  Job job({"other"});
  job.settle([](const Variant& variant, size_t rank) {
    return (variant.name == "other" ? 0.009 : 0.01) + (rank == 1 ? 0 : 1);
  });
  EXPECT_EQ(job.running(), "other");
  EXPECT_NEAR(job.summary().entrants[1].measured, 0.009, 1e-4);
}

TEST(Judge, IsNotMisledByARankThatFinishesEarly) {
  for (const char* uneven : {"default", "other"}) {
    for (const double early : {0.02, 0.08}) {
      EXPECT_LT(share_of_runs([&](unsigned seed) {
                  Job job({});
                  job.enter(published("other"));
                  job.settle(noisy(
                      [&](const Variant& variant, size_t rank) {
                        return variant.name != uneven ? 0.1 : rank == 1 ? early : 0.125;
                      },
                      seed));
                  return job.running() == uneven;
                }),
                0.01)
          << uneven << " " << early;
    }
  }
}

// One pair in nine has that rank late in both blocks. Such pairs become the majority in one run of eight, and after the
// first pair, which only a large gain can win, in one of 26. The bounds add three standard errors.
TEST(Judge, LateRanksSeldomHideThatOneRankFinishesEarly) {
  for (const std::pair<double, double>& early_and_bound : {std::pair(0.2, 0.175), std::pair(0.8, 0.066)}) {
    const Times times = [&](const Variant& variant, size_t rank) {
      return variant.name == "default" ? 1 : rank == 1 ? early_and_bound.first : 2;
    };
    EXPECT_LT(share_of_runs([&](unsigned seed) {
                Job job({});
                job.enter(published("other"));
                job.settle(with_late_ranks(times, seed));
                return job.running() == "other";
              }),
              early_and_bound.second);
  }
}

TEST(Judge, AColdBlockDelaysALargeGainByTwoPairs) {
  const Judge::Side slow{{3, 3}, {3, 3}}, cold{{4, 1}, {4, 1}}, fast{{1, 1}, {1, 1}};
  Judge judge;
  for (const Judge::Side& challenger : {cold, fast}) {
    EXPECT_EQ(judge.add(slow, challenger), Judge::Verdict::Open);
    EXPECT_LT(judge.ratio(), 0.5);
  }
  EXPECT_EQ(judge.add(slow, fast), Judge::Verdict::Won);
}

TEST(Judge, AGainOfTheBetterBlocksAloneSoonStopsLeading) {
  Judge judge;
  for (int pair = 0; pair < 5; ++pair) {
    EXPECT_EQ(judge.add({{1, 1}, {11, 21}}, {{0.2, 2}, {12, 22}}), Judge::Verdict::Open);
  }
  EXPECT_GE(judge.ratio(), 1);
}

TEST(Judge, AHealedPlanThatBeatsThePastByFarCostsNoCallOfTheDefault) {
  Job job({});
  job.switch_first(published("heal.1"), 1);
  EXPECT_FALSE(job.settle(by_label({{"default", 1}}, 0.12)).contains("default"));
  EXPECT_EQ(job.running(), "heal.1");
  EXPECT_NEAR(job.summary().entrants[0].measured, 1, 1e-3);
}

// The calls just before the switch were healthy, or there were none.
TEST(Judge, OneCallOverAFarSlowerNicCanShowTheGain) {
  for (const double before : {0.0, 0.1}) {
    for (const auto& [least_speed, calls] : {std::pair(0.1, 1), std::pair(0.5, 3)}) {
      Job job({});
      job.switch_first(published("heal.1"), before, /*has_dead_nic=*/false, least_speed);
      EXPECT_EQ(job.settle(by_label({{"default", 1}}, 0.12)).at("default"), calls);
      EXPECT_EQ(job.running(), "heal.1");
      EXPECT_NEAR(job.summary().entrants[0].measured, 1, 1e-3);
    }
  }
}

TEST(Judge, ThatCallIsComparedWithTheTimesThatThePlanHas) {
  Job job({}, {}, /*delay=*/0);
  job.switch_first(published("heal.1"), 0, /*has_dead_nic=*/false, /*least_speed=*/0.1);
  // A warm-up and two blocks, and the call that finds the verdict.
  EXPECT_EQ(job.settle(by_label({{"default", 1}}, 0.12)).at("heal.1"), 4);
}

TEST(Judge, OneCallThatShowsNoLargeGainDecidesNothing) {
  for (const auto& [healed, kept] : {std::pair(0.05, "heal.1"), std::pair(0.3, "default")}) {
    Job job({});
    job.switch_first(published("heal.1"), 0, /*has_dead_nic=*/false, /*least_speed=*/0.1);
    const Times times = by_label({{"default", 0.1}}, healed);
    // The single call, a pair's three, and the call that finds the verdict if it runs the default.
    EXPECT_EQ(job.settle(times).at("default"), healed < 0.1 ? 4 : 5);
    EXPECT_EQ(job.running(), kept);
  }
}

// Every second call of the default stalls, as when failover retries a slow NIC.
Times beside_failover(const std::array<double, 3>& healed_by_rank) {
  return [healed_by_rank, stalls = false](const Variant& variant, size_t rank) mutable {
    if (variant.published) return healed_by_rank.at(rank);
    if (rank == 0) stalls = !stalls;
    return stalls ? 0.42 : 0.35;
  };
}

// A job that has switched to its plan for a NIC at a tenth, and has judged it at `least_speed`.
Job judged_at(double least_speed, const Times& times) {
  Job job({});
  job.switch_first(published("heal.1"), 0, /*has_dead_nic=*/false, /*least_speed=*/0.1);
  job.follow_speed(least_speed);
  job.settle(times);
  return job;
}

TEST(Judge, BesideAFarSlowerNicASteadyPlanBeatsFailoverThatStalls) {
  const Job job = judged_at(0.1, beside_failover({0.35, 0.35, 0.35}));
  EXPECT_EQ(job.running(), "heal.1");
  EXPECT_NEAR(job.summary().entrants[0].measured, 0.385, 1e-3);
  EXPECT_NEAR(job.summary().entrants[1].measured, 0.35, 1e-3);
  EXPECT_EQ(judged_at(0.5, beside_failover({0.35, 0.35, 0.35})).running(), "default");
}

TEST(Judge, StallsOfTheDefaultDoNotExcuseASlowerPlan) {
  EXPECT_EQ(judged_at(0.1, beside_failover({0.37, 0.37, 0.37})).running(), "default");
  EXPECT_EQ(judged_at(0.1, beside_failover({0.35, 0.5, 0.5})).running(), "default");
  Judge judge;
  for (const double wait : {0.6, 0.0, 0.0, 0.0}) {
    EXPECT_NE(judge.add({{0.35, 0.42}, {0.35, 0.42 + wait}}, {{0.35, 0.35}, {0.35, 0.7}}, true), Judge::Verdict::Won);
  }
}

TEST(Judge, StallsDoNotCountIfTheOldPlanHasTheLowerLongestTimes) {
  const Judge::Side steady{{0.35, 0.35}, {0.35, 0.35}}, stalled{{0.35, 0.42}, {0.35, 0.42}};
  for (const double longest : {0.35, 1.0}) {
    Judge judge;
    judge.add(steady, {{0.35, 0.35}, {0.35, longest}}, true);
    judge.add(stalled, steady, true);
    EXPECT_EQ(judge.add(stalled, steady, true) == Judge::Verdict::Won, longest < 1);
  }
}

TEST(Judge, TimesThatIncludeWaitsShowNoStalls) {
  Judge judge(/*sees_transfer=*/false);
  for (int pair = 0; pair < 4; ++pair) {
    EXPECT_NE(judge.add({{1, 1.5}, {1, 1.5}}, {{1, 1}, {1, 1}}, true), Judge::Verdict::Won);
  }
}

TEST(Judge, AStallMustRepeatAndGetsFourPairsForThat) {
  const Judge::Side steady{{1, 1}, {1, 1}}, stalled{{1, 1.5}, {1, 1.5}};
  for (const bool repeats : {false, true}) {
    Judge judge;
    for (const Judge::Side& holder : {steady, steady, stalled}) {
      EXPECT_EQ(judge.add(holder, steady, true), Judge::Verdict::Open);
    }
    EXPECT_EQ(judge.add(repeats ? stalled : steady, steady, true) == Judge::Verdict::Won, repeats);
  }
}

// With this noise, a side stalls in one pair of six. Two more stalls than the other side has then come by chance in
// about one run of ten.
TEST(Judge, NoiseSeldomPassesForStalls) {
  for (const std::pair<double, double>& healed_and_bound : {std::pair(1.0, 0.15), std::pair(1.1, 0.01)}) {
    const Times times = by_label({{"default", 1}}, healed_and_bound.first);
    EXPECT_LT(share_of_runs([&](unsigned seed) { return judged_at(0.1, noisy(times, seed)).running() == "heal.1"; }),
              healed_and_bound.second);
  }
}

TEST(Judge, AHealedPlanIsOtherwiseJudgedOnFreshPairs) {
  for (const double before : {0.0, 0.01, 0.1}) {
    for (const auto& [healed, kept] :
         {std::pair(0.08, "heal.1"), std::pair(0.11, "default"), std::pair(0.3, "default")}) {
      Job job({});
      job.switch_first(published("heal.1"), before);
      const Times times = by_label({{"default", 0.1}}, healed);
      EXPECT_EQ(job.request(times), "heal.1");
      EXPECT_TRUE(job.settle(times).contains("default"));
      EXPECT_EQ(job.running(), kept);
    }
  }
}

TEST(Judge, NoCallGoesBackToADeadNicUnlessOneHasEndedThere) {
  for (const double before : {0.0, 0.11, 0.05}) {
    Job job({});
    job.switch_first(published("heal.1"), before, /*has_dead_nic=*/true);
    int on_default = 0;
    for (int i = 0; i < 5000; ++i) on_default += job.request(by_label({{"default", 0.05}}, 0.1)) == "default" ? 1 : 0;
    EXPECT_EQ(on_default > 0, before > 0);
  }
}

TEST(Judge, ANomineeThatIsRemovedLeavesTheChoice) {
  for (int requests = 0; requests < 12; ++requests) {
    Job job({});
    job.enter(published("gone"));
    const Times times = by_label({{"default", 0.1}}, 0.095);
    for (int i = 0; i < requests; ++i) job.request(times);
    job.remove(1);
    EXPECT_FALSE(job.settle(times).contains("gone"));
    EXPECT_EQ(job.running(), "default");
  }
}

}  // namespace
}  // namespace theseus::study_test
