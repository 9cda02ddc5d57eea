#include "select/tuning/judge.h"

#include <algorithm>
#include <cmath>
#include <numeric>

namespace theseus {
namespace {

constexpr double kLargeGain = 0.51;  // 0.6 of the time
constexpr double kLeastUsefulGain = 0.02;
constexpr std::array<double, 6> kAssumedGains{0.03, 0.06, 0.12, 0.25, 0.5, 1};
constexpr double kOddsToWin = 20;
constexpr double kOddsToWinAtTheEnd = 3;
constexpr double kOddsToGiveUp = 0.3;
constexpr size_t kMostFailedPairs = 2;
// Fewer pairs do not show how much the wait for late ranks varies.
constexpr size_t kLeastPairsWithWaits = 5;

// A side stalls in a pair if its worse block takes this many times as long as the other side's. The holder's longest
// time must be higher too, so that no wait for a late rank passes for its stall.
constexpr double kStall = 1.05;
constexpr int kStallsToLose = 2;
// Two pairs often show no stall.
constexpr size_t kLeastPairsWithStalls = 4;

// The noise is estimated from the gains themselves, and from a prior that counts as so many pairs.
constexpr double kPriorPairs = 4;
constexpr double kUsualVariance = 0.04;
constexpr double kLeastVariance = 1e-3;
constexpr double kVarianceOverMedianSquare = 2.2;  // of a normal distribution
constexpr double kDegreesOfFreedom = 4;

// All ranks must get the same bits, which a math library does not promise for logarithms and powers. It does for roots.
constexpr int kRoots = 16;

double logarithm(double value) {
  for (int i = 0; i < kRoots; ++i) value = std::sqrt(value);
  return (value - 1) * (1 << kRoots);
}

double exponential(double value) {
  value = 1 + (value / (1 << kRoots));
  for (int i = 0; i < kRoots; ++i) value *= value;
  return value;
}

double squared(double value) { return value * value; }

// Disturbances only add time.
double best_of(const std::array<double, 2>& times) { return std::min(times[0], times[1]); }

double middle_of(std::vector<double> values) {
  std::ranges::sort(values);
  return std::midpoint(values[(values.size() - 1) / 2], values[values.size() / 2]);
}

}  // namespace

double Judge::Gains::median() const { return middle_of(values); }

double Judge::Gains::variance() const {
  std::vector<double> within = variances;
  within.push_back(kUsualVariance);
  if (values.size() == 1) return std::ranges::max(within);
  std::vector<double> between = values;
  for (const double centre = median(); double& value : between) value = squared(value - centre);
  const auto pairs = static_cast<double>(values.size());
  const double sum = (kPriorPairs * middle_of(within)) + (pairs * kVarianceOverMedianSquare * middle_of(between));
  return std::max(sum / (kPriorPairs + pairs), kLeastVariance);
}

// By Student's density, whose long tails keep one disturbed pair from deciding.
double Judge::Gains::odds_of(double gain) const {
  const double scale = kDegreesOfFreedom * variance();
  double ratio = 1;
  for (const double value : values) ratio *= (scale + squared(value)) / (scale + squared(value - gain));
  return exponential(logarithm(ratio) * (kDegreesOfFreedom + 1) / 2);
}

double Judge::Gains::odds() const {
  double sum = 0;
  for (const double gain : kAssumedGains) sum += odds_of(gain);
  return sum / kAssumedGains.size();
}

bool Judge::Gains::is_clearly_large() const {
  return std::abs(median()) > kLargeGain && std::ranges::max(variances) < kUsualVariance;
}

void Judge::Stalls::add(const Side& holder, const Side& challenger) {
  ++pairs;
  const double ratio = std::ranges::max(holder.shortest) / std::ranges::max(challenger.shortest);
  if (ratio > kStall && std::ranges::max(holder.longest) > std::ranges::max(challenger.longest)) ++surplus;
  if (ratio < 1 / kStall) --surplus;
  for (size_t block = 0; block < holder.shortest.size(); ++block) {
    held += holder.shortest[block];
    offered += challenger.shortest[block];
    saved += holder.longest[block] - challenger.longest[block];
  }
}

Judge::Verdict Judge::add(const Side& holder, const Side& challenger, bool may_stall) {
  ++pairs_;
  const double held = best_of(holder.shortest);
  const double offered = best_of(challenger.shortest);
  if (held <= 0 || offered <= 0)
    return pairs_ - by_shortest_.values.size() < kMostFailedPairs ? Verdict::Open : Verdict::Lost;
  // The spread that both have is no part of either.
  const double wait = std::min(best_of(holder.longest) - held, best_of(challenger.longest) - offered);
  by_shortest_.values.push_back(logarithm(held / offered));
  by_longest_.values.push_back(logarithm((best_of(holder.longest) - wait) / (best_of(challenger.longest) - wait)));
  const double transfer = std::min(best_of(holder.longest), best_of(challenger.longest)) - wait;
  for (const Side* side : {&holder, &challenger}) {
    by_shortest_.variances.push_back(squared(logarithm(side->shortest[0] / side->shortest[1])));
    // Not a logarithm, which would hide a wait that varies by many transfers.
    by_longest_.variances.push_back(
        squared((side->longest[0] - side->longest[1]) / std::max(best_of(side->shortest), transfer)));
  }
  if (may_stall && sees_transfer_) {
    stalls_.add(holder, challenger);
  } else {
    stalls_ = {};
  }
  if (std::ranges::max(challenger.shortest) < std::ranges::max(holder.shortest)) ++worse_blocks_won_;
  // A late rank may find all its data in its sockets, so one short block alone shows no large gain.
  const Side& leader = held < offered ? holder : challenger;
  const bool is_steady = logarithm(std::max(held, offered) / std::ranges::max(leader.shortest)) > kLargeGain / 2;
  return pairs_ == 1 && !is_steady && !by_longest_.is_clearly_large() ? Verdict::Open : verdict();
}

bool Judge::is_contradicted() const { return by_longest_.odds_of(by_shortest_.median()) <= kOddsToGiveUp; }

bool Judge::gains_only_at_best() const {
  return by_shortest_.median() > 0 && 2 * worse_blocks_won_ <= by_shortest_.values.size();
}

bool Judge::may_win_by_stalls() const {
  return stalls_.pairs > 0 && std::min(by_shortest_.median(), by_longest_.median()) > -kLeastUsefulGain;
}

bool Judge::wins_by_stalls() const {
  return may_win_by_stalls() && stalls_.surplus >= kStallsToLose && stalls_.saved > 0 &&
         logarithm(stalls_.held / stalls_.offered) > kLeastUsefulGain;
}

Judge::Verdict Judge::verdict() const {
  if (wins_by_stalls()) return Verdict::Won;
  const double gain = by_shortest_.median();
  const bool shortest_decide = sees_transfer_ && !is_contradicted() && !gains_only_at_best();
  const bool both_agree = by_longest_.is_clearly_large() && gain * by_longest_.median() > 0;
  const bool may_be_luck = !sees_transfer_ && pairs_ == 1 && gain > 0 && gain < 2 * kLargeGain;
  if ((both_agree && !may_be_luck) || (std::abs(gain) > kLargeGain && shortest_decide))
    return gain > 0 ? Verdict::Won : Verdict::Lost;
  if (pairs_ == 1) return Verdict::Open;
  const bool is_last = pairs_ >= kMostPairs;
  if (shortest_decide && gain > kLeastUsefulGain && by_shortest_.odds() >= (is_last ? kOddsToWinAtTheEnd : kOddsToWin))
    return Verdict::Won;
  const double fair_odds = by_longest_.odds();
  if (pairs_ >= kLeastPairsWithWaits && fair_odds >= kOddsToWin && by_longest_.median() > kLeastUsefulGain)
    return Verdict::Won;
  return is_last || is_hopeless() ? Verdict::Lost : Verdict::Open;
}

bool Judge::is_hopeless() const {
  if (may_win_by_stalls() && stalls_.pairs < kLeastPairsWithStalls) return false;
  const double fair_odds = by_longest_.odds();
  return fair_odds <= kOddsToGiveUp ||
         (by_shortest_.odds() <= kOddsToGiveUp && fair_odds < kOddsToWinAtTheEnd && !is_contradicted());
}

double Judge::ratio() const {
  if (by_shortest_.values.empty()) return 0;
  if (wins_by_stalls()) return stalls_.offered / stalls_.held;
  const bool is_clear = is_contradicted() || by_longest_.is_clearly_large() || by_longest_.odds() >= kOddsToWin;
  if (!is_clear && sees_transfer_ && pairs_ >= kLeastPairsWithWaits && gains_only_at_best()) return 1;
  return exponential(-(is_clear ? by_longest_ : by_shortest_).median());
}

}  // namespace theseus
