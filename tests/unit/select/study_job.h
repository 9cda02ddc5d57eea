// A job for the tests of the tuner, with made-up times and with delays of the agreement.
#pragma once

#include <gtest/gtest.h>

#include <map>
#include <random>

#include "context/trial_times.h"
#include "select/tuning/study.h"

namespace theseus::study_test {

inline constexpr double kPredicted = 0.05;
inline const std::function<bool(size_t)> kAllUsable = [](size_t) { return true; };
using Times = std::function<double(const Variant& variant, size_t rank)>;

inline Variant published(const std::string& name) { return {.name = name, .published = true}; }

inline Times by_label(std::map<std::string, double> seconds, double otherwise = 0.2) {
  return [seconds = std::move(seconds), otherwise](const Variant& variant, size_t) {
    const auto found = seconds.find(label_of(variant));
    return found == seconds.end() ? otherwise : found->second;
  };
}

// The same study on several ranks, whose times meet `delay` requests after a round has ended.
class Job {
 public:
  explicit Job(const std::vector<std::string>& others, const SearchSpace& space = {}, int delay = 1,
               Collective collective = Collective::AllReduce)
      : delay_(delay) {
    ranks_.assign(3, Study(collective, 1 << 20, {{"default"}, kPredicted}, space));
    for (const std::string& name : others) enter({name});
  }

  void enter(const Variant& variant) {
    for (Study& study : ranks_) study.enter(variant, kPredicted);
  }
  void adopt(const Variant& variant, double measured) {
    for (Study& study : ranks_) study.adopt(variant, kPredicted, measured);
  }
  void switch_first(const Variant& variant, double before, bool has_dead_nic = false, double least_speed = 0.5) {
    for (Study& study : ranks_) {
      study.switch_first(study.enter(variant, 0), {before, before}, has_dead_nic ? 0 : least_speed);
      study.avoid_default(has_dead_nic);
    }
  }
  void follow_speed(double least_speed) {
    for (Study& study : ranks_) study.follow_speed(least_speed);
  }
  void remove(size_t entrant) {
    for (Study& study : ranks_) study.remove(entrant);
  }

  // The job's clock goes by rank 0's times.
  std::string request(const Times& times, const std::function<bool(size_t)>& usable = kAllUsable) {
    if (ranks_[0].awaits_times() && ++waited_ > delay_) agree();
    for (Study& study : ranks_) study.elapse(last_seconds_);
    const size_t entrant = run_on(0, times, usable);
    for (size_t rank = 1; rank < ranks_.size(); ++rank) EXPECT_EQ(run_on(rank, times, usable), entrant);
    ++requests_;
    return label_of(summary().entrants[entrant].variant);
  }
  // Those until a race begins, at most `most`.
  int requests_while_settled(const Times& times, int most) {
    const int before = requests_;
    while (requests_ - before < most && summary().settled) request(times);
    return requests_ - before;
  }
  bool has_seen_change() const { return ranks_[0].has_seen_change(); }
  bool has_confirmed_time() const { return ranks_[0].has_confirmed_time(); }
  bool is_judging() const { return ranks_[0].is_judging(); }
  int requests() const { return requests_; }

  // How often each variant ran until the study had settled.
  std::map<std::string, int> settle(const Times& times, const std::function<bool(size_t)>& usable = kAllUsable) {
    std::map<std::string, int> runs;
    for (int i = 0; i < 100'000 && !ranks_[0].settled(); ++i) ++runs[request(times, usable)];
    EXPECT_TRUE(summary().settled);
    return runs;
  }

  const StudySummary& summary() const { return ranks_[0].summary(); }
  std::string running() const { return label_of(summary().entrants[summary().running].variant); }

  double pause = 0;  // seconds before each request

 private:
  size_t run_on(size_t rank, const Times& times, const std::function<bool(size_t)>& usable) {
    Study& study = ranks_[rank];
    // Only the first rank caches its selections, which must make no difference.
    const Study::Turn turn = rank == 0 && study.is_idle() ? Study::Turn{study.running(usable)} : study.next(1, usable);
    const double seconds = times(summary().entrants[turn.entrant].variant, rank);
    if (turn.block.has_value()) study.record(*turn.block, {seconds, 1, pause});
    if (rank == 0) last_seconds_ = seconds;
    return turn.entrant;
  }
  void agree() {
    waited_ = 0;
    TrialTimes all{ranks_[0].times()};
    for (const Study& study : ranks_) all = meet(all, {study.times()});
    for (Study& study : ranks_) study.conclude(all.at(0));
  }

  std::vector<Study> ranks_;
  int delay_;
  int waited_ = 0;
  int requests_ = 0;
  double last_seconds_ = 0;
};

// One request in ten takes 1.4 times as long, and all jitter by up to 4 %.
inline Times noisy(Times exact, unsigned seed) {
  return [exact = std::move(exact), random = std::mt19937(seed), factor = 1.0](const Variant& variant,
                                                                               size_t rank) mutable {
    if (rank == 0) factor = (random() % 10 == 0 ? 1.4 : 1) + static_cast<double>(random() % 40) / 1000;
    return exact(variant, rank) * factor;
  };
}

}  // namespace theseus::study_test
