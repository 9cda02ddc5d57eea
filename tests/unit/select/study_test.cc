// The tuner's search, on made-up times with noise.
#include "unit/select/study_job.h"

namespace theseus::study_test {
namespace {

TEST(Study, TheBestOfTheFirstRoundIsInUseAtRequestTwenty) {
  Job job({"a", "b", "c", "d", "e", "f"});
  const Times times = by_label({{"default", 0.1}, {"e", 0.07}}, 0.3);
  for (int i = 0; i < 4; ++i) EXPECT_EQ(job.request(times), "default");
  std::map<std::string, int> runs;
  while (job.requests() < 20) ++runs[job.request(times)];
  EXPECT_EQ(runs.size(), Study::kFirstRound);
  EXPECT_EQ(job.running(), "e");
  EXPECT_FALSE(job.settle(times).contains("a"));
  EXPECT_EQ(job.request(times), "e");
}

TEST(Study, TheRaceEndsByRequestSixtyAndTheJudgeByItsLastPair) {
  for (unsigned seed = 0; seed < 300; ++seed) {
    std::mt19937 random(seed);
    std::vector<std::string> others(1 + (seed % 12));
    for (size_t i = 0; i < others.size(); ++i) others[i] = "algorithm" + std::to_string(i);
    Job job(others, search_space(4, 2, 1 << 20, 128 << 10));
    const Times times = [&](const Variant&, size_t) {
      return 0.01 + static_cast<double>(random() % (1 + seed)) * 1e-4;
    };
    while (job.requests() <= 60 && !job.summary().settled && !job.is_judging()) job.request(times);
    EXPECT_LE(job.requests(), 60) << "seed " << seed;
    job.settle(times);
    EXPECT_LE(job.requests(), 60 + (7 * Judge::kMostPairs)) << "seed " << seed;  // with warm-ups and the agreement
  }
}

TEST(Study, ItStopsEarlyWhereNothingComesClose) {
  Job job({"a", "b", "c"});
  job.settle(by_label({{"default", 0.05}}));
  EXPECT_LE(job.requests(), 15);
}

// The requests until a race begins, at most 1,000, once the choice takes `seconds` instead of 0.1.
int requests_until_race(double seconds) {
  Job job({"other"});
  job.settle(by_label({{"default", 0.1}}, 1));
  return job.requests_while_settled(by_label({{"default", seconds}}, 1), 1000);
}

TEST(Study, ARaceBeginsWhenTheChoicesTimeDoublesOrStaysAThirdOff) {
  EXPECT_EQ(requests_until_race(0.12), 1000);
  EXPECT_EQ(requests_until_race(0.08), 1000);
  EXPECT_LT(requests_until_race(0.14), 100);
  EXPECT_LT(requests_until_race(0.07), 100);
  EXPECT_LT(3 * requests_until_race(0.21), requests_until_race(0.19));
}

// The same once only the last rank takes longer, by each of `delays` in turn.
int requests_until_race_with_delays(std::vector<double> delays) {
  Job job({"other"});
  const Times usual = by_label({{"default", 0.1}}, 10);
  job.settle(usual);
  size_t turn = 0;
  return job.requests_while_settled(
      [&](const Variant& variant, size_t rank) {
        return usual(variant, rank) + (rank == 2 ? delays[turn++ % delays.size()] : 0);
      },
      1000);
}

TEST(Study, ARaceBeginsWhenOneRankIsSteadilyFarSlowerButNotWhenItWaits) {
  EXPECT_LE(requests_until_race_with_delays({1}), 2 * 7);  // two checks: a pause, three blocks and the agreement
  EXPECT_EQ(requests_until_race_with_delays({0.2}), 1000);
  EXPECT_EQ(requests_until_race_with_delays({1, 2, 3}), 1000);
}

// Whether results stay out of the tuning file after a race that began when the default took `by_rank` instead of 0.1.
bool sees_change(const std::array<double, 3>& by_rank, const std::array<double, 3>& other, const std::string& winner) {
  Job job({"other"});
  const Times usual = by_label({{"default", 0.1}}, 0.2);
  job.settle(usual);
  EXPECT_EQ(job.requests_while_settled(usual, 20), 20);
  const Times times = [&](const Variant& variant, size_t rank) {
    return (variant.name == "default" ? by_rank : other).at(rank);
  };
  EXPECT_LT(job.requests_while_settled(times, 1000), 1000);
  for (int i = 0; i < 3000; ++i) job.request(times);  // the race, and rematches
  EXPECT_EQ(job.running(), winner);
  return job.has_seen_change();
}

TEST(Study, ADelayOfSomeRanksIsAChangeOfTheMachineOnlyIfAnotherVariantWins) {
  EXPECT_FALSE(sees_change({0.1, 1.1, 1.1}, {0.2, 1.2, 1.2}, "default"));  // the first rank is late
  EXPECT_FALSE(sees_change({0.07, 1.1, 1.1}, {0.14, 1.2, 1.2}, "default"));
  EXPECT_FALSE(sees_change({0.07, 0.3, 0.3}, {0.14, 0.4, 0.4}, "default"));
  EXPECT_TRUE(sees_change({0.07, 0.07, 0.07}, {0.14, 0.14, 0.14}, "default"));
  EXPECT_TRUE(sees_change({0.1, 0.1, 1.1}, {0.2, 0.2, 0.2}, "other"));
  EXPECT_TRUE(sees_change({0.3, 1.3, 1.3}, {0.6, 1.6, 1.6}, "default"));
}

TEST(Study, ARankThatIsLateForAWhileLeavesNoChangeOfTheMachineButHidesNone) {
  Job job({"other"});
  const Times usual = by_label({{"default", 0.1}}, 0.2);
  const Times late = [&](const Variant& variant, size_t rank) {
    return usual(variant, rank) + (rank == 0 ? -0.03 : 1);
  };
  job.settle(usual);
  EXPECT_EQ(job.requests_while_settled(usual, 20), 20);
  for (const Times& times : {late, usual}) {
    EXPECT_LT(job.requests_while_settled(times, 1000), 1000);
    job.settle(times);
    EXPECT_FALSE(job.has_seen_change());
  }
  EXPECT_LT(job.requests_while_settled(by_label({{"default", 0.3}}, 0.6), 1000), 1000);
  EXPECT_TRUE(job.has_seen_change());
}

TEST(Study, AStoredChoiceIsWatchedForOneSlowRankToo) {
  Job job({"other"});
  job.adopt({"default"}, 0.1);
  EXPECT_EQ(job.requests_while_settled(by_label({{"default", 0.1}}, 10), 20), 20);
  EXPECT_LT(job.requests_while_settled([](const Variant&, size_t rank) { return rank == 2 ? 1 : 0.1; }, 1000), 1000);
}

TEST(Study, ItFollowsALastingChangeThereAndBack) {
  for (const bool stored : {false, true}) {
    Job job({"a", "b", "frugal", "c"});
    const Times calm = by_label({{"default", 0.010}, {"frugal", 0.030}}, 0.025);
    const Times loaded = by_label({{"default", 0.100}, {"frugal", 0.040}}, 0.120);
    if (stored) job.adopt({"default"}, 0.010);
    job.settle(calm);
    EXPECT_LT(job.requests_while_settled(loaded, 1000), 20);
    job.settle(loaded);
    EXPECT_EQ(job.running(), "frugal");
    job.requests_while_settled(calm, 1000);
    job.settle(calm);
    EXPECT_EQ(job.running(), "default");
  }
}

TEST(Study, NoiseAndShortBurstsAreNoLastingChange) {
  Job job({"a", "b"});
  const Times times = noisy(by_label({{"default", 0.010}}, 0.012), 1);
  job.settle(times);
  int others = 0;
  for (int i = 0; i < 10'000; ++i) {
    others += job.request(i % 203 < 4 ? by_label({}, 0.05) : times) == "default" ? 0 : 1;
    ASSERT_EQ(job.running(), "default");
  }
  EXPECT_FALSE(job.has_seen_change());
  EXPECT_LT(others, 200);
}

TEST(Study, ALoadThatComesAndGoesBeginsEverFewerRaces) {
  Job job({"a", "b"});
  job.settle(by_label({{"default", 0.1}}));
  const uint64_t race = job.summary().trials;
  for (int i = 0; i < 10'000; ++i) {
    const double load = i / 100 % 2 == 0 ? 3 : 1;
    job.request(by_label({{"default", 0.1 * load}}, 0.2 * load));
  }
  EXPECT_LE(job.summary().trials, 10 * race);
}

TEST(Study, AChoiceStaysOnlyWhileItWinsRematchesThatCostOnePercent) {
  Job job({"healed"});
  const Times slow_nic = by_label({{"default", 1}, {"healed", 0.1}});
  job.settle(slow_nic);
  double seconds = 0;
  for (int i = 0; i < 10'000; ++i) seconds += job.request(slow_nic) == "healed" ? 0.1 : 1;
  EXPECT_GT(seconds, 1001);
  EXPECT_LT(seconds, 1010);
  const Times recovered = by_label({{"default", 0.08}, {"healed", 0.1}});
  for (int i = 0; i < 3000; ++i) job.request(recovered);
  EXPECT_EQ(job.running(), "default");
}

TEST(Study, RematchesMendAChoiceThatADisturbanceHasMade) {
  Job job({"a", "best", "b"});
  job.settle(by_label({{"default", 0.010}}, 0.015));
  const Times times = noisy(by_label({{"default", 0.010}, {"best", 0.008}}, 0.015), 2);
  for (int i = 0; i < 2000; ++i) job.request(times);
  EXPECT_EQ(job.running(), "best");
}

// The first three requests after a change of variant are faster or slower than the rest.
TEST(Study, RematchesOutlastWhatAVariantInheritsFromAnother) {
  Job job({"best"});
  const Times times = [last = std::string(), since = 0](const Variant& variant, size_t rank) mutable {
    if (rank == 0) since = std::exchange(last, variant.name) == variant.name ? since + 1 : 0;
    if (variant.name == "best") return since < 3 ? 0.0054 : 0.003;
    return since < 3 ? 0.0045 : 0.005;
  };
  job.settle(times);
  ASSERT_EQ(job.running(), "default");
  for (int i = 0; i < 4000; ++i) job.request(times);
  EXPECT_EQ(job.running(), "best");
}

TEST(Study, AWrongStoredTimeIsNoChangeOfTheMachine) {
  for (const double stored : {0.01, 0.1}) {
    Job job({"other"});
    job.adopt({"default"}, stored);
    job.requests_while_settled(by_label({{"default", 0.01}}), 200);
    if (job.summary().settled) job.requests_while_settled(by_label({{"default", 0.05}}), 200);
    EXPECT_FALSE(job.summary().settled);
    EXPECT_EQ(job.has_seen_change(), stored == 0.01);
    EXPECT_EQ(job.has_confirmed_time(), stored == 0.01);
  }
}

TEST(Study, ARoundWaitsForAnEntrantThatIsBeingPrepared) {
  Study study(Collective::AllReduce, 1 << 20, {{"default"}, kPredicted}, {});
  study.enter(published("late"), kPredicted);
  const auto is_default = [](size_t entrant) { return entrant == 0; };
  for (int i = 0; i < 1000; ++i) EXPECT_EQ(study.next(1, is_default, std::not_fn(is_default)).entrant, 0);
  EXPECT_EQ(study.next(1, kAllUsable).entrant, 1);
}

TEST(Study, TheSlowestRankCounts) {
  Job job({"uneven", "even"});
  job.settle([](const Variant& variant, size_t rank) {
    return variant.name == "uneven" ? (rank == 2 ? 0.3 : 0.01) : variant.name == "even" ? 0.1 : 0.2;
  });
  EXPECT_EQ(job.running(), "even");
}

TEST(Study, TheDefaultStaysUnlessAnotherIsClearlyFaster) {
  for (const auto& [other, winner] : {std::pair(0.099, "default"), std::pair(0.096, "other")}) {
    Job job({"other"});
    job.settle(by_label({{"default", 0.1}, {"other", other}}));
    EXPECT_EQ(job.running(), winner);
  }
}

TEST(Study, NeighboursOfTheFastestAreTried) {
  Job job({"ring"}, search_space(4, 2, 1 << 20, 128 << 10));
  job.settle(by_label({{"default", 0.1}, {"ring", 0.09}, {"ring+32K", 0.08}, {"ring+hpds+32K", 0.06}}));
  EXPECT_EQ(job.running(), "ring+hpds+32K");
}

TEST(Study, NoiseNeverMakesItChooseWorseThanTheDefault) {
  int best = 0;
  for (unsigned seed = 0; seed < 200; ++seed) {
    const Times exact = by_label({{"default", 0.010}, {"best", 0.009}, {"close", 0.0105}, {"far", 0.012}});
    Job job({"far", "close", "best"}, {}, static_cast<int>(seed % 5));
    job.settle(noisy(exact, seed));
    EXPECT_TRUE(job.running() == "best" || job.running() == "default") << "seed " << seed;
    best += job.running() == "best" ? 1 : 0;
  }
  EXPECT_GE(best, 190);
}

// The machine changes between two speeds every 10 to 60 requests.
TEST(Study, ChangesOfTheMachinesSpeedRarelyMislead) {
  int best = 0;
  for (unsigned seed = 0; seed < 200; ++seed) {
    std::mt19937 random(seed);
    const Times exact = by_label({{"default", 0.011}, {"best", 0.010}}, 0.012);
    bool slow = false;
    uint64_t left = 0;
    Job job({"a", "b", "c", "best", "d", "e", "f", "g"});
    job.settle([&](const Variant& variant, size_t rank) {
      if (rank == 0 && left-- == 0) {
        slow = !slow;
        left = 5 + random() % 25;
      }
      return exact(variant, rank) * (slow ? 1.6 : 1);
    });
    best += job.running() == "best" ? 1 : 0;
  }
  EXPECT_GE(best, 180);
}

TEST(Study, ALaterScheduleRacesOnlyAgainstTheChampion) {
  Job job({});
  const Times times = by_label({{"default", 0.3}, {"first", 0.2}, {"second", 0.1}, {"poor", 0.5}});
  job.enter(published("first"));
  job.settle(times);
  job.enter(published("second"));
  EXPECT_FALSE(job.settle(times).contains("default"));
  job.enter(published("poor"));
  EXPECT_EQ(job.settle(times).at("poor"), 3);
  EXPECT_EQ(job.running(), "second");
  EXPECT_EQ(job.summary().entrants[3].standing, Standing::Slower);

  job.remove(2);
  EXPECT_FALSE(job.settle(times).contains("second"));
  EXPECT_EQ(job.running(), "first");
}

TEST(Study, AFarFasterScheduleCostsTwoMoreRequestsOfTheDefault) {
  Job job({}, {}, 0);
  job.enter(published("found"));
  EXPECT_EQ(job.settle(by_label({{"default", 0.4}, {"found", 0.1}})).at("default"), 2);
  EXPECT_EQ(job.running(), "found");
}

TEST(Study, EveryPublishedScheduleIsTried) {
  Job job({"a", "b"});
  for (int i = 0; i < 40; ++i) job.enter(published("schedule" + std::to_string(i)));
  job.settle(by_label({{"schedule39", 0.1}}));
  EXPECT_EQ(job.running(), "schedule39");
}

TEST(Study, AVariantThatCannotRunDoesNotHoldItUp) {
  for (const bool removed : {false, true}) {
    Job job({"gone", "good"});
    const Times times = by_label({{"gone", 0.01}, {"good", 0.1}});
    for (int i = 0; i < 5; ++i) job.request(times);
    if (removed) job.remove(1);
    EXPECT_FALSE(job.settle(times, [&](size_t entrant) { return removed || entrant != 1; }).contains("gone"));
    EXPECT_EQ(job.running(), "good");
  }
}

TEST(Study, FailedMeasurementsLeaveTheDefault) {
  Job job({"other"});
  job.settle(by_label({}, 0));
  EXPECT_EQ(job.running(), "default");
}

TEST(Study, RareShortRequestsGetNoTrials) {
  Study study(Collective::AllReduce, 8, {{"default"}, 1e-6}, {});
  study.enter({"other"}, 1e-6);
  for (int i = 0; i < 1000; ++i) {
    if (const auto block = study.next(1, kAllUsable).block) study.record(*block, {1e-6});
    if (study.awaits_times()) study.conclude(study.times());
  }
  EXPECT_EQ(study.summary().trials, 0U);
}

TEST(Study, BlocksAreSizedByMeasurementNotByTheModel) {
  for (const auto& [seconds, trials] : {std::pair(5e-3, 5U), std::pair(0.95e-4, 41U)}) {
    Study study(Collective::AllReduce, 4096, {{"default"}, 1e-5}, {});
    study.enter({"other"}, 1e-5);
    while (study.summary().entrants[1].measured == 0) {
      if (const auto block = study.next(1, kAllUsable).block) study.record(*block, {seconds});
      if (study.awaits_times()) study.conclude(study.times());
    }
    EXPECT_EQ(study.summary().trials, trials);
  }
}

TEST(Study, ABurstAtTheStartDoesNotLengthenTheBlocks) {
  const auto trials_after_burst = [](int requests) {
    Job job({"a", "b", "c"});
    const Times steady = by_label({{"default", 4e-3}, {"b", 3e-3}}, 1e-2);
    for (int i = 0; i < requests; ++i) job.request(by_label({}, 1e-4));
    job.settle(steady);
    EXPECT_EQ(job.running(), "b");
    return job.summary().trials;
  };
  EXPECT_EQ(trials_after_burst(5), trials_after_burst(0));
}

}  // namespace
}  // namespace theseus::study_test
