#include "select/tuning/study.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <limits>
#include <tuple>
#include <utility>

#include "context/digest.h"
#include "context/trial_times.h"
#include "schedule/places.h"

namespace theseus {
namespace {

// A class gets trials after this many requests and this much time in them; before that, they could not pay.
constexpr uint32_t kRequestsBeforeTrials = 3;
constexpr double kSecondsBeforeTrials = 2e-3;

// Short requests are timed in blocks of about this length.
constexpr double kBlockSeconds = 1e-3;
constexpr size_t kLongestBlock = 256;
// One request's time also depends on which rank was ahead, and on what buffers and rate limiters had saved up. Only the
// first race is in a hurry, so rematches and later races have blocks of several requests unless these are long.
constexpr double kLaterBlockSeconds = 0.04;
constexpr double kRequestsInLaterBlock = 8;
constexpr size_t kWatchedBlocks = 3;
constexpr uint32_t kMostSkips = 64;

// In the units of Round::cost(). The last part is kept for timing the contenders again.
constexpr size_t kRaceBudget = 56;
constexpr size_t kKeptForContenders = 15;
constexpr size_t kCostOfAgreement = 1;
constexpr size_t kCostOfBlock = 2;  // with its warm-up
// Of a round without its challengers: the champion runs at both ends.
constexpr size_t kCostOfRound = (2 * kCostOfBlock) + kCostOfAgreement;

// A challenger stays while its best ratio is below this: after one block, two, three, and more.
constexpr std::array<double, 4> kMargins{2, 1.15, 1.03, 0.98};
constexpr size_t kMostContenders = 3;
// With the champion's two blocks, each contender can have two.
constexpr size_t kMostContendersWithInvited = (kMostTimesInRound - 2) / 2;

// The champion gives way to a challenger that takes at most this share of its time: in two blocks, and in the median of
// more. One such block is enough to run between the rounds.
constexpr double kClearShare = 0.9;
constexpr double kWinningShare = 0.98;
constexpr size_t kBlocksToWin = 4;
// The calls just before a switch compete with the probes that find the fault, which can double their time.
constexpr double kShareOfPastToWin = 0.3;
// Without failover, one of n NICs at speed s lets a plan take s n / (n - 1 + s) of the time: that share near this s.
constexpr double kSpeedForLargeGain = 0.2;
// A rematch only begins a race, but noise should rarely do so.
constexpr double kRematchWinningShare = 0.95;

// The lower one, because disturbances only add time. 0 if there are no values.
double median_of(std::vector<double> values) {
  std::ranges::sort(values);
  return values.empty() ? 0 : values[(values.size() - 1) / 2];
}

// Those of the champion's blocks that have one.
std::vector<double> champion_times(const Round& round, std::span<const float> agreed) {
  std::vector<double> times;
  for (size_t block = 0; block < round.size(); ++block) {
    if (round.entrant_of(block) == round.entrant_of(0) && agreed[block] > 0) times.push_back(agreed[block]);
  }
  return times;
}

// By entrant, of those that have one.
std::map<size_t, double> longest_times(const Round& round, const RoundTimes& times) {
  std::map<size_t, double> longest;
  for (size_t block = 0; block < round.size(); ++block) {
    if (times.longest[block] <= 0) continue;
    double& its = longest[round.entrant_of(block)];
    its = std::max<double>(its, times.longest[block]);
  }
  return longest;
}

// Somebody has asked for it, so it does not compete with the built-in variants for a place in the race.
bool is_invited(const Variant& variant) {
  return variant.published || variant == real_nccl_variant() || is_balanced(variant);
}

// A model has predicted its gain for the network as it is now.
bool is_expected_to_win(const Variant& variant) {
  return is_balanced(variant) || variant.name.starts_with(kHealerPrefix);
}

// No rank can be done before all have come.
bool needs_all_ranks(Collective collective) { return has_plans(collective) && !is_rooted(collective); }

Judge::Side side_of(const RoundTimes& times, size_t block, size_t other) {
  return {{times.shortest[block], times.shortest[other]}, {times.longest[block], times.longest[other]}};
}

size_t shortest_block(double seconds) {
  return static_cast<size_t>(std::clamp(std::floor(kBlockSeconds / seconds), 1.0, double{kLongestBlock}));
}

}  // namespace

Study::Study(Collective collective, uint64_t bytes, Entrant fallback, SearchSpace space)
    : summary_{.collective = collective, .bytes = bytes, .settled = true, .entrants = {std::move(fallback)}},
      space_(std::move(space)),
      ratios_(1) {
  summary_.entrants[0].standing = Standing::Chosen;
}

size_t Study::enter(const Variant& variant, double predicted) {
  std::vector<Entrant>& entrants = summary_.entrants;
  const auto known = std::ranges::find_if(entrants, [&](const Entrant& entrant) {
    return entrant.variant == variant && entrant.standing != Standing::Removed;
  });
  if (known != entrants.end()) return static_cast<size_t>(known - entrants.begin());
  entrants.push_back({variant, predicted});
  ratios_.emplace_back();
  reopen_for(entrants.size() - 1);
  return entrants.size() - 1;
}

void Study::enter_neighbours(size_t entrant, size_t most_entrants) {
  const Entrant centre = summary_.entrants[entrant];
  for (const Variant& variant : space_.neighbours_of(centre.variant)) {
    if (summary_.entrants.size() < most_entrants) enter(variant, centre.predicted);
  }
}

void Study::adopt(const Variant& variant, double predicted, double measured) {
  const size_t entrant = enter(variant, predicted);
  summary_.entrants[entrant].measured = measured;
  settle(entrant);
}

void Study::switch_first(size_t entrant, const std::array<double, 2>& before, double least_speed) {
  follow_speed(least_speed);
  expects_large_gain_ = has_far_slower_nic_;
  nominate(entrant);
  summary_.running = entrant;
  begin_round(Purpose::PairWithPast, {0, 0, entrant, entrant}, 1);
  for (const double seconds : before) round_.fill_block(seconds);
}

void Study::follow_speed(double least_speed) { has_far_slower_nic_ = least_speed < kSpeedForLargeGain; }

void Study::replace(size_t entrant, const Variant& variant) {
  Entrant& replaced = summary_.entrants[entrant];
  if (std::exchange(replaced.variant, variant) == variant) return;
  if (replaced.standing == Standing::Slower) replaced.measured = champion_seconds();
  if (entrant == nominee_) nominee_times_ = {};
}

// Without the champion or the nominee, those that lost to it get another chance.
void Study::remove(size_t entrant) {
  summary_.entrants[entrant].standing = Standing::Removed;
  if (entrant == choice_) choice_ = 0;
  if (entrant == champion_ || entrant == nominee_) {
    nominee_.reset();
    champion_ = summary_.running = choice_;
    summary_.entrants[choice_].standing = Standing::Chosen;
    reopen_for_all();
  }
  if (entrant == summary_.running) summary_.running = champion_;
  if (!is_trying() && entrants_that_are(Standing::Waiting).empty()) summary_.settled = true;
}

void Study::reopen_for(size_t entrant) {
  summary_.entrants[entrant].standing = Standing::Waiting;
  ratios_[entrant].clear();
  summary_.settled = false;
}

void Study::reopen_for_all() {
  for (size_t entrant = 0; entrant < summary_.entrants.size(); ++entrant) {
    if (entrant != champion_ && summary_.entrants[entrant].standing != Standing::Removed) reopen_for(entrant);
  }
  spent_ = 0;
}

void Study::settle(size_t winner) {
  for (Entrant& entrant : summary_.entrants) {
    if (entrant.standing != Standing::Removed) entrant.standing = Standing::Slower;
  }
  summary_.entrants[winner].standing = Standing::Chosen;
  has_seen_change_ |= first_seconds_ > 0 && winner != choice_;
  choice_ = champion_ = summary_.running = warm_ = winner;
  summary_.settled = true;
  spent_ = 0;
  explores_ = false;
  has_settled_ = true;
  watch_.restart(winner);
}

double Study::champion_seconds() const {
  const double measured = summary_.entrants[champion_].measured;
  return measured > 0 ? measured : summary_.entrants[0].predicted;
}

size_t Study::block_length() const {
  const size_t least = shortest_block(champion_seconds());
  const double later = std::min(kLaterBlockSeconds / champion_seconds(), kRequestsInLaterBlock);
  return has_settled_ ? std::max(least, static_cast<size_t>(later)) : least;
}

double Study::estimate_of(size_t entrant) const {
  return ratios_[entrant].empty() ? std::numeric_limits<double>::infinity() : median_of(ratios_[entrant]);
}

// Never the champion.
std::vector<size_t> Study::entrants_that_are(Standing standing) const {
  std::vector<size_t> found;
  for (size_t entrant = 0; entrant < summary_.entrants.size(); ++entrant) {
    if (entrant != champion_ && summary_.entrants[entrant].standing == standing) found.push_back(entrant);
  }
  return found;
}

// The fastest first.
std::vector<size_t> Study::contenders() const {
  std::vector<size_t> racing = entrants_that_are(Standing::Racing);
  std::ranges::sort(racing, {}, [this](size_t entrant) { return std::pair(estimate_of(entrant), entrant); });
  return racing;
}

size_t Study::running(const std::function<bool(size_t)>& usable) const {
  return usable(summary_.running) ? summary_.running : usable(champion_) ? champion_ : 0;
}

Study::Turn Study::next(double weight, const std::function<bool(size_t)>& usable,
                        const std::function<bool(size_t)>& is_preparing) {
  if (is_idle()) return {running(usable)};
  if (summary_.trials == 0 && !settled()) {
    requests_ = std::min(requests_ + 1, kRequestsBeforeTrials + 1);
    seen_weight_ += weight;
  }
  if (round_.empty()) begin_if_due();
  if (round_.requests_left() == 0) return {warm_ = running(usable)};
  const size_t entrant = round_.due_entrant();
  if (const bool removed = summary_.entrants[entrant].standing == Standing::Removed; removed || !usable(entrant)) {
    const bool awaited = !removed && is_preparing && is_preparing(entrant);
    if (removed || (!awaited && ++skipped_ >= kMostSkips)) {
      round_.skip_block();
      skipped_ = 0;
    }
    return {warm_ = running(usable)};
  }
  skipped_ = 0;
  if (is_trying()) ++summary_.trials;
  if (entrant == nominee_ && judge_.pairs() == 0 && purpose_ == Purpose::Pair && !has_settled_ &&
      is_expected_to_win(summary_.entrants[entrant].variant)) {
    summary_.running = entrant;
  }
  return {warm_ = entrant, round_.issue()};
}

// The model can be far too hopeful, so the champion is timed before blocks are sized. Its first requests may fit into
// buffers or a rate limiter's burst, so short ones are timed again just before the trials. A single challenger for long
// requests does not wait, because its round begins with the champion anyway.
void Study::begin_if_due() {
  if (summary_.trials == 0) {
    const std::vector<size_t> waiting = entrants_that_are(Standing::Waiting);
    const bool at_once =
        waiting.size() == 1 && is_invited(summary_.entrants[waiting[0]].variant) && champion_seconds() >= kBlockSeconds;
    const bool matters = requests_ > kRequestsBeforeTrials && seen_weight_ * champion_seconds() >= kSecondsBeforeTrials;
    if (!at_once && (calibrations_ == 0 || (calibrations_ == 1 && matters && block_length() > 1))) {
      ++calibrations_;
      return begin_round(Purpose::Calibration, {champion_, champion_}, 1);
    }
    if (!at_once && !matters) return;
  }
  if (!begin_race_round()) end_race();
}

void Study::begin_round(Purpose purpose, const std::vector<size_t>& order, size_t length) {
  purpose_ = purpose;
  round_ = Round(order, length, warm_);
}

// The invited ones, then the leader's neighbours, then the others as they were entered. Before anything is measured,
// other algorithms say more than neighbours do.
std::vector<size_t> Study::newcomers(size_t leader) {
  const size_t taken = spent_ + kCostOfRound + (kMostContenders * kCostOfBlock) + kKeptForContenders;
  const size_t affordable = (kRaceBudget - std::min(kRaceBudget, taken)) / kCostOfBlock;
  const size_t room = std::min(affordable, spent_ == 0 ? kFirstRound - 1 : kFirstRound);
  std::vector<Variant> neighbours;
  if (explores_ && spent_ > 0 && room > 0) {
    neighbours = space_.neighbours_of(summary_.entrants[leader].variant);
    enter_neighbours(leader, summary_.entrants.size() + room);
  }
  std::vector<size_t> waiting = entrants_that_are(Standing::Waiting);
  std::ranges::sort(waiting, {}, [&](size_t entrant) {
    const Variant& variant = summary_.entrants[entrant].variant;
    return std::tuple(!is_invited(variant), std::ranges::count(neighbours, variant) == 0, entrant);
  });
  waiting.resize(std::min(waiting.size(), room));
  return waiting;
}

// Returns false if there is nothing left to try, or no budget for it.
bool Study::begin_race_round() {
  const auto invited = [this](size_t entrant) { return is_invited(summary_.entrants[entrant].variant); };
  if (std::ranges::any_of(entrants_that_are(Standing::Waiting), invited)) spent_ = 0;
  std::vector<size_t> challengers = contenders();
  const bool is_ahead = !challengers.empty() && estimate_of(challengers[0]) < kWinningShare;
  const std::vector<size_t> fresh = newcomers(is_ahead ? challengers[0] : champion_);
  std::vector<size_t> order{champion_};
  if (challengers.empty() && fresh.size() == 1) {
    if (champion_ == choice_ && (invited(fresh[0]) || !explores_)) {
      nominate(fresh[0]);
      begin_pair(fresh[0]);
      return true;
    }
    // The champion may be far slower, and so gets no more than its two requests.
    order.insert(order.end(), {champion_, fresh[0], fresh[0]});
  } else {
    if (fresh.empty()) {
      // There and back, so that no variant always meets the same call of the job's iteration. The turn saves a warm-up.
      const size_t left = kRaceBudget - std::min(kRaceBudget, spent_ + kCostOfRound - 1);
      challengers.resize(std::min(challengers.size(), left / (2 * kCostOfBlock)));
      if (challengers.empty()) return false;
      order.insert(order.end(), challengers.rbegin(), challengers.rend());
    }
    order.insert(order.end(), challengers.begin(), challengers.end());
    order.insert(order.end(), fresh.begin(), fresh.end());
    order.push_back(champion_);
  }
  for (const size_t entrant : order) summary_.entrants[entrant].standing = Standing::Racing;
  begin_round(Purpose::Race, order, block_length());
  spent_ += round_.cost() + kCostOfAgreement;
  return true;
}

void Study::end_race() {
  if (champion_ == choice_) return settle(choice_);
  const size_t winner = summary_.running = champion_;
  nominate(winner);
  begin_pair(winner);
}

void Study::nominate(size_t entrant) {
  for (const size_t other : entrants_that_are(Standing::Racing)) summary_.entrants[other].standing = Standing::Slower;
  summary_.entrants[entrant].standing = summary_.entrants[choice_].standing = Standing::Racing;
  champion_ = choice_;
  nominee_ = entrant;
  judge_ = Judge(needs_all_ranks(summary_.collective));
}

// The order is drawn, so that neither always meets the same call of the job's iteration. The first pair begins with the
// choice, while the nominee is being prepared.
void Study::begin_pair(size_t nominee) {
  std::vector<size_t> order{choice_, choice_, nominee, nominee};
  if (judge_.pairs() > 0 && Digest().add(summary_.trials).value() >> 63 != 0) std::ranges::reverse(order);
  begin_round(Purpose::Pair, order, block_length());
}

// A usual pair runs the choice three times with its warm-up, each at many times the nominee's cost. A disturbance of
// the single request can let the nominee win wrongly, but only beside a very slow NIC, and until a rematch.
void Study::begin_one_request(const Judge::Side& nominee_times) {
  nominee_times_ = nominee_times;
  warm_ = choice_;
  begin_round(Purpose::OneRequest, {choice_}, 1);
}

void Study::conclude_pair(const Judge::Side& holder, const Judge::Side& challenger, size_t nominee) {
  if (choice_ != 0 && std::ranges::max(holder.longest) == 0) {
    // The choice has not run, as when its policy no longer allows it.
    summary_.entrants[std::exchange(choice_, 0)].standing = Standing::Slower;
    summary_.running = 0;
    nominee_.reset();
    if (nominee == 0) return settle(0);
    nominate(nominee);
    return begin_pair(nominee);
  }
  Judge::Verdict verdict = judge_.add(holder, challenger, has_far_slower_nic_ && choice_ == 0);
  const double ratio = judge_.ratio();
  double& held = summary_.entrants[choice_].measured;
  double& offered = summary_.entrants[nominee].measured;
  const bool is_far_ahead = std::ranges::max(challenger.longest) < kShareOfPastToWin * std::ranges::min(holder.longest);
  if (purpose_ != Purpose::Pair && !(verdict == Judge::Verdict::Won && is_far_ahead)) {
    // Past times may be from before the network has changed, and one request may be disturbed. Neither can condemn.
    judge_ = Judge(needs_all_ranks(summary_.collective));
    held = offered = std::ranges::min(challenger.shortest);
    const bool one_may_do = std::exchange(expects_large_gain_, false) && offered > 0;
    if (!avoids_default_ || ratio > 0) return one_may_do ? begin_one_request(challenger) : begin_pair(nominee);
    verdict = Judge::Verdict::Won;
  }
  const bool leads = verdict == Judge::Verdict::Open ? ratio > 0 && ratio < 1 : verdict == Judge::Verdict::Won;
  // The leader keeps the time that a watch will find again.
  if (const double seconds = std::ranges::min((leads ? challenger : holder).shortest); seconds > 0) {
    offered = leads ? seconds : seconds * ratio;
    held = !leads ? seconds : ratio > 0 ? seconds / ratio : 0;
  }
  summary_.running = leads ? nominee : choice_;
  if (verdict == Judge::Verdict::Open) return begin_pair(nominee);
  nominee_.reset();
  std::vector<size_t> invited = entrants_that_are(Standing::Waiting);
  std::erase_if(invited, [this](size_t entrant) { return !is_invited(summary_.entrants[entrant].variant); });
  const size_t warm = warm_;
  settle(summary_.running);
  warm_ = warm;
  for (const size_t entrant : invited) reopen_for(entrant);
}

void Study::conclude(RoundTimes times) {
  const Round round = std::exchange(round_, {});
  if (purpose_ != Purpose::Watch) {
    for (const auto& [entrant, seconds] : longest_times(round, times)) longest_[entrant] = seconds;
  }
  if (!needs_all_ranks(summary_.collective)) {
    for (size_t block = 0; block < round.size(); ++block) {
      if (times.shortest[block] > 0) times.shortest[block] = times.longest[block];
    }
  }
  if (purpose_ == Purpose::Pair || purpose_ == Purpose::PairWithPast || purpose_ == Purpose::OneRequest) {
    if (!nominee_.has_value()) return;
    if (purpose_ == Purpose::OneRequest) return conclude_pair(side_of(times, 0, 0), nominee_times_, *nominee_);
    const size_t first = round.entrant_of(0) == nominee_ ? 0 : 2;
    return conclude_pair(side_of(times, 2 - first, 3 - first), side_of(times, first, first + 1), *nominee_);
  }
  const std::vector<float> agreed = transfer_times_.of(round, times);
  // The times say nothing about a champion that has come in since.
  const bool is_current = round.entrant_of(0) == champion_;
  double& known = summary_.entrants[champion_].measured;
  if (purpose_ == Purpose::Watch) {
    if (is_current && is_watched()) conclude_watch(round, agreed, times.longest);
    return;
  }
  if (const double seconds = median_of(champion_times(round, agreed)); is_current && seconds > 0) known = seconds;
  if (purpose_ == Purpose::Calibration) return;
  if (is_current) take_ratios(round, agreed);
  promote_winner(kBlocksToWin);
  drop_losers();
  const std::vector<size_t> racing = contenders();
  summary_.running = !racing.empty() && estimate_of(racing[0]) < kClearShare ? racing[0] : champion_;
  if (begin_race_round()) return;
  promote_winner(kBlocksToWin - 1);
  end_race();
}

void Study::take_ratios(const Round& round, std::span<const float> agreed) {
  for (size_t block = 0; block < round.size(); ++block) {
    const size_t entrant = round.entrant_of(block);
    if (entrant == champion_ || agreed[block] <= 0) continue;
    const double reference = round.reference_for(block, agreed);
    std::vector<double>& ratios = ratios_[entrant];
    ratios.push_back(agreed[block] / (reference > 0 ? reference : champion_seconds()));
    std::ranges::sort(ratios);
    summary_.entrants[entrant].measured = estimate_of(entrant) * champion_seconds();
  }
}

// The old champion races on unless it was far slower: its few blocks may all have been disturbed.
void Study::promote_winner(size_t least_blocks) {
  const std::vector<size_t> racing = contenders();
  const auto winner = std::ranges::find_if(racing, [&](size_t entrant) {
    const std::vector<double>& ratios = ratios_[entrant];
    if (ratios.size() >= least_blocks) return estimate_of(entrant) < kWinningShare;
    return ratios.size() >= 2 && ratios[1] < kClearShare;
  });
  if (winner == racing.end()) return;
  const double share = estimate_of(*winner);
  const bool is_far_slower = ratios_[*winner][1] * kMargins[0] < 1;
  for (const size_t entrant : racing) {
    for (double& ratio : ratios_[entrant]) ratio /= share;
  }
  ratios_[champion_] = {1 / share};
  summary_.entrants[champion_].standing = is_far_slower ? Standing::Slower : Standing::Racing;
  champion_ = *winner;
}

// One block can be disturbed, and a published schedule that loses is withdrawn for good. So an invited variant is
// dropped one block later than others, and the default and these need no place among the fastest.
void Study::drop_losers() {
  size_t kept = 0;
  for (const size_t entrant : contenders()) {
    const std::vector<double>& ratios = ratios_[entrant];
    const bool invited = is_invited(summary_.entrants[entrant].variant);
    const size_t blocks = ratios.size() - (invited && !ratios.empty() ? 1 : 0);
    const bool is_close =
        !ratios.empty() && (blocks == 0 || ratios[0] < kMargins.at(std::min(blocks, kMargins.size()) - 1));
    if (is_close && kept < (invited || entrant == 0 ? kMostContendersWithInvited : kMostContenders)) {
      ++kept;
    } else {
      summary_.entrants[entrant].standing = Standing::Slower;
    }
  }
}

// The beaten variants in turn: those that were close, and those that a job would run if it were not for the tuner.
std::optional<size_t> Study::next_rival() const {
  std::vector<size_t> rivals = entrants_that_are(Standing::Slower);
  std::erase_if(rivals, [this](size_t entrant) {
    const Entrant& rival = summary_.entrants[entrant];
    const bool is_usual =
        entrant == 0 || rival.variant == real_nccl_variant() || rival.variant.name.starts_with(kHealerPrefix);
    return !is_usual && (rival.measured == 0 || rival.measured > kMargins[0] * champion_seconds());
  });
  if (rivals.empty()) return std::nullopt;
  const auto after = std::ranges::upper_bound(rivals, last_rival_);
  return after == rivals.end() ? rivals.front() : *after;
}

// A rival's two blocks and warm-up lose their difference to the champion, and at least what a change of variant may.
double Study::cost_of_rematch(double rival_seconds) const {
  const double own = champion_seconds();
  return static_cast<double>((2 * block_length()) + 1) * std::max(rival_seconds - own, own / 2);
}

void Study::elapse(double seconds) {
  if (!is_watched()) return;
  watch_.save(seconds);
  size_t length = shortest_block(champion_seconds());
  if (!round_.empty() || !watch_.take_turn(seconds, kWatchedBlocks * length)) return;
  std::vector<size_t> order(kWatchedBlocks, champion_);
  const std::optional<size_t> rival = next_rival();
  if (rival.has_value() && watch_.can_afford(cost_of_rematch(summary_.entrants[*rival].measured))) {
    last_rival_ = *rival;
    length = block_length();
    order.insert(order.end() - 1, 2, *rival);
  }
  warm_ = champion_;
  begin_round(Purpose::Watch, order, length);
}

// The known time stays as it was when the champion won, so that a slow drift adds up.
void Study::conclude_watch(const Round& round, std::span<const float> agreed, std::span<const float> longest) {
  const std::vector<double> slowest = champion_times(round, longest);
  double& usual = longest_[champion_];
  if (usual == 0 && !slowest.empty()) usual = std::ranges::max(slowest);  // a stored choice has had no trials
  const double transfer = median_of(champion_times(round, agreed));
  const double seconds = std::max(transfer, delay_of_some_ranks(slowest, usual));
  double& known = summary_.entrants[champion_].measured;
  if (known == 0) known = seconds;
  if (seconds > 0 && watch_.has_changed(seconds, known)) {
    if (watch_.has_confirmed()) {
      if (first_seconds_ == 0) first_seconds_ = known;
      // A late rank makes the others wait, and may become faster itself, since its data has arrived meanwhile. So the
      // first time stays between those of the fastest and the slowest rank. settle() sees if another variant wins.
      const double nearest = std::clamp(first_seconds_, transfer, std::max(transfer, median_of(slowest)));
      has_seen_change_ |= !is_unchanged(nearest, first_seconds_);
    }
    known = seconds;
    explores_ = true;
    return reopen_for_all();
  }
  if (round.size() == kWatchedBlocks) return;
  const size_t first = kWatchedBlocks - 1;
  const size_t rival = round.entrant_of(first);
  const auto [faster, slower] = std::minmax(agreed[first], agreed[first + 1]);
  watch_.charge(cost_of_rematch(std::max<double>(slower, summary_.entrants[rival].measured)));
  const bool has_won = faster > 0 && slower < kRematchWinningShare * round.reference_for(first, agreed);
  if (has_won && summary_.entrants[rival].standing == Standing::Slower) reopen_for(rival);
}

}  // namespace theseus
