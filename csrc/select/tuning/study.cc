#include "select/tuning/study.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <limits>
#include <map>
#include <utility>

#include "context/trial_times.h"

namespace theseus {
namespace {

// A class gets trials after this many requests and this much predicted time; before that, they could not pay.
constexpr uint32_t kRequestsBeforeTrials = 4;
constexpr double kSecondsBeforeTrials = 2e-3;

// Short requests are timed in blocks of about this length, and final rounds of short blocks are repeated.
constexpr double kBlockSeconds = 1e-3;
constexpr double kLongestBlock = 256;
constexpr size_t kLongestCalibration = 3;
constexpr double kRepeatSeconds = 0.04;

// A watched variant is timed after this many requests and this much of its own time, for a few blocks.
constexpr uint32_t kRequestsBetweenWatches = 8;
constexpr double kSecondsBetweenWatches = 0.25;
constexpr size_t kWatchedBlocks = 3;
// A NIC at half speed slows a collective by less than 2. A smaller slowdown must last, since noise can cause it too.
constexpr double kOutdatingSlowdown = 2;
constexpr double kLastingSlowdown = 1.3;
constexpr int kLastingWatches = 4;
// The part of the job's time in collectives that timing a beaten variant again may cost.
constexpr double kRematchCost = 0.01;

constexpr int kMostRefinements = 2;
constexpr uint32_t kMostSkips = 64;

struct FinalRound {
  double margin;  // a variant takes part if its time is at most this factor above the best
  size_t most_finalists;
  size_t passes;
  size_t most_repeats;
};
// The first is wide, because the machine's speed may have changed between the screening of two variants.
constexpr std::array<FinalRound, 3> kFinalRounds{{{2, 12, 2, 2}, {1.2, 6, 4, 4}, {1.06, 5, 8, 4}}};
// The champion gives way to a variant that takes at most this share of its time: between rounds, and for good.
constexpr double kProvisionalShare = 0.9;
constexpr double kWinningShare = 0.98;

// The lower one, because disturbances only add time. 0 if there are no values.
double median_of(std::vector<double> values) {
  std::ranges::sort(values);
  return values.empty() ? 0 : values[(values.size() - 1) / 2];
}

}  // namespace

Study::Study(Collective collective, uint64_t bytes, Entrant fallback, SearchSpace space)
    : summary_{.collective = collective, .bytes = bytes, .entrants = {std::move(fallback)}}, space_(std::move(space)) {
  settle(0);
}

size_t Study::enter(const Variant& variant, double predicted) {
  std::vector<Entrant>& entrants = summary_.entrants;
  const auto known = std::ranges::find_if(entrants, [&](const Entrant& entrant) {
    return entrant.variant == variant && entrant.standing != Standing::Removed;
  });
  if (known != entrants.end()) return static_cast<size_t>(known - entrants.begin());
  entrants.push_back({variant, predicted});
  summary_.settled = false;
  return entrants.size() - 1;
}

void Study::adopt(const Variant& variant, double predicted, double measured) {
  const size_t entrant = enter(variant, predicted);
  summary_.entrants[entrant].measured = measured;
  space_ = {};
  settle(entrant);
}

// Without the champion, those that lost to it get another chance.
void Study::remove(size_t entrant) {
  summary_.entrants[entrant].standing = Standing::Removed;
  if (entrant == champion_) {
    champion_ = 0;
    for (Entrant& other : summary_.entrants) {
      if (other.standing == Standing::Slower) other.standing = Standing::Waiting;
    }
  }
  if (entrant == summary_.running) summary_.running = champion_;
  summary_.settled = settled();
}

bool Study::any_waiting() const {
  return std::ranges::count(summary_.entrants, Standing::Waiting, &Entrant::standing) > 0;
}

bool Study::matters(double weight) {
  requests_ = std::min(requests_ + 1, kRequestsBeforeTrials + 1);
  seen_seconds_ += weight * summary_.entrants[0].predicted;
  return requests_ > kRequestsBeforeTrials && seen_seconds_ >= kSecondsBeforeTrials;
}

size_t Study::running(const std::function<bool(size_t)>& usable) const {
  return usable(summary_.running) ? summary_.running : usable(champion_) ? champion_ : 0;
}

Study::Turn Study::next(double weight, const std::function<bool(size_t)>& usable,
                        const std::function<bool(size_t)>& is_preparing) {
  if (round_.empty() && any_waiting() && matters(weight)) {
    refinements_ = 0;
    const bool is_short = summary_.entrants[0].predicted < kBlockSeconds;
    is_short && !std::exchange(calibrated_, true) ? begin_calibration() : begin_screening(champion_);
  }
  if (round_.empty() && is_watching()) begin_watch_if_due(weight);
  if (round_.empty() || issued_ == round_requests()) return {running(usable)};
  const size_t block = issued_ / (block_length_ + 1);
  const size_t entrant = round_[position_of(block)];
  if (const bool removed = summary_.entrants[entrant].standing == Standing::Removed; removed || !usable(entrant)) {
    const bool awaited = !removed && is_preparing && is_preparing(entrant);
    if (removed || (!awaited && ++skipped_ >= kMostSkips)) {
      issued_ = (block + 1) * (block_length_ + 1);
      skipped_ = 0;
    }
    return {running(usable)};
  }
  skipped_ = 0;
  if (round_.size() > 1 && !in_watch_round_) ++summary_.trials;
  if (issued_++ % (block_length_ + 1) == 0) return {entrant};
  ++unrecorded_;
  return {entrant, static_cast<uint32_t>(block)};
}

// The order changes with each pass, so that no variant always meets the same call of the job's iteration.
size_t Study::position_of(size_t block) const {
  const size_t size = round_.size();
  const size_t pass = block / size;
  const size_t place = pass % 2 == 0 ? block % size : size - 1 - block % size;
  return (place + pass / 2) % size;
}

void Study::record(uint32_t block, double seconds, double weight) {
  --unrecorded_;
  if (seconds <= 0) return;
  blocks_[block].seconds += seconds;
  blocks_[block].weight += weight;
}

// Each block is compared with the fastest of its pass, which cancels slow changes of the machine's speed.
std::vector<float> Study::times() const {
  const size_t size = round_.size();
  std::vector<double> fastest;
  std::vector<std::vector<double>> ratios(size);
  for (size_t first = 0; first < blocks_.size(); first += size) {
    std::map<size_t, double> pass;  // by position
    for (size_t block = first; block < first + size; ++block) {
      if (blocks_[block].weight > 0) pass[position_of(block)] = blocks_[block].seconds / blocks_[block].weight;
    }
    if (pass.empty()) continue;
    fastest.push_back(std::ranges::min_element(pass, {}, [](const auto& entry) { return entry.second; })->second);
    for (const auto& [position, seconds] : pass) ratios[position].push_back(seconds / fastest.back());
  }
  const double scale = median_of(fastest);
  std::vector<float> times;
  times.reserve(size);
  for (const std::vector<double>& each : ratios) times.push_back(static_cast<float>(scale * median_of(each)));
  return times;
}

double Study::time_of(size_t entrant) const {
  const double measured = summary_.entrants[entrant].measured;
  return measured > 0 ? measured : std::numeric_limits<double>::infinity();
}

std::vector<size_t> Study::racing_by_time() const {
  std::vector<size_t> racing;
  for (size_t entrant = 0; entrant < summary_.entrants.size(); ++entrant) {
    if (entrant == champion_ || summary_.entrants[entrant].standing == Standing::Racing) racing.push_back(entrant);
  }
  std::ranges::sort(racing, {}, [this](size_t entrant) { return std::pair(time_of(entrant), entrant); });
  return racing;
}

std::optional<size_t> Study::watched_entrant() const {
  const auto found = std::ranges::find(summary_.entrants, watched_, &Entrant::variant);
  if (found == summary_.entrants.end()) return std::nullopt;
  return static_cast<size_t>(found - summary_.entrants.begin());
}

void Study::begin_watch_if_due(double weight) {
  const size_t watched = watched_entrant().value_or(champion_);
  const Entrant& champion = summary_.entrants[champion_];
  const double seconds = champion.measured > 0 ? champion.measured : summary_.entrants[0].predicted;
  const double loss = std::max(summary_.entrants[watched].measured - seconds, seconds);
  const double rematch_seconds = watched == champion_ ? 0 : std::max(2 * loss, kBlockSeconds) / kRematchCost;
  unwatched_seconds_ += weight * seconds;
  if (++unwatched_requests_ <= kRequestsBetweenWatches) return;
  if (unwatched_seconds_ < std::max(kSecondsBetweenWatches, rematch_seconds)) return;
  unwatched_requests_ = 0;
  unwatched_seconds_ = 0;
  in_watch_round_ = true;
  watched == champion_ ? begin_round({champion_}, kWatchedBlocks, 1) : begin_round({champion_, watched}, 1, 1);
  settle(champion_);
}

// The known time only falls, so that a slow decline adds up.
void Study::conclude_watch(double seconds) {
  round_.clear();
  double& known = summary_.entrants[champion_].measured;
  slow_watches_ = known > 0 && seconds > kLastingSlowdown * known ? slow_watches_ + 1 : 0;
  outdated_ = slow_watches_ >= kLastingWatches || (known > 0 && seconds > kOutdatingSlowdown * known);
  if (seconds > 0) known = known > 0 ? std::min(known, (known + seconds) / 2) : seconds;
}

void Study::conclude_rematch(std::span<const float> agreed) {
  const std::vector<size_t> both = std::exchange(round_, {});
  if (agreed[0] == 0 || agreed[1] == 0) return;
  summary_.entrants[both[0]].measured = agreed[0];
  summary_.entrants[both[1]].measured = agreed[1];
  if (agreed[1] >= kWinningShare * agreed[0]) return;
  summary_.entrants[both[1]].standing = Standing::Waiting;
  summary_.settled = false;
}

void Study::conclude(std::span<const float> agreed) {
  if (std::exchange(in_watch_round_, false)) {
    return round_.size() == 1 ? conclude_watch(agreed[0]) : conclude_rematch(agreed);
  }
  for (size_t position = 0; position < round_.size(); ++position) {
    summary_.entrants[round_[position]].measured = agreed[position];
  }
  const bool was_alone = std::exchange(round_, {}).size() == 1;
  if (was_alone && any_waiting()) return begin_screening(champion_);
  const size_t leader = racing_by_time().front();
  summary_.running = time_of(leader) < kProvisionalShare * time_of(champion_) ? leader : champion_;
  if (finals_ == 0 && refinements_ < kMostRefinements && enter_neighbours(leader, SIZE_MAX)) ++refinements_;
  any_waiting() ? begin_screening(leader) : begin_final();
}

bool Study::enter_neighbours(size_t entrant, size_t most_entrants) {
  const size_t before = summary_.entrants.size();
  const Entrant centre = summary_.entrants[entrant];
  for (const Variant& variant : space_.neighbours_of(centre.variant)) {
    if (summary_.entrants.size() < most_entrants) enter(variant, centre.predicted);
  }
  return summary_.entrants.size() > before;
}

// `control` runs again, so that old and new entrants are compared under the same load.
void Study::begin_screening(size_t control) {
  finals_ = 0;
  std::vector<size_t> entrants{control};
  for (size_t entrant = 0; entrant < summary_.entrants.size() && entrants.size() < kMostTimesInRound; ++entrant) {
    if (entrant != control && summary_.entrants[entrant].standing == Standing::Waiting) entrants.push_back(entrant);
  }
  begin_round(std::move(entrants), 1, 1);
}

// One block can be disturbed. So neither the champion nor a published schedule is dropped before the first final round.
void Study::begin_final() {
  const std::vector<size_t> racing = racing_by_time();
  const size_t leader = racing.front();
  if (finals_ == kFinalRounds.size()) {
    return settle(time_of(leader) < kWinningShare * time_of(champion_) ? leader : champion_);
  }
  const FinalRound& rules = kFinalRounds.at(finals_);
  std::vector<size_t> finalists;
  for (const size_t entrant : racing) {
    const bool close = finalists.size() < rules.most_finalists && time_of(entrant) <= rules.margin * time_of(leader);
    const bool spared = finals_ == 0 && summary_.entrants[entrant].variant.published;
    if (close || (finals_ == 0 && entrant == champion_) || (spared && finalists.size() + 1 < kMostTimesInRound)) {
      finalists.push_back(entrant);
    } else {
      summary_.entrants[entrant].standing = Standing::Slower;
    }
  }
  if (std::ranges::count(finalists, champion_) == 0) champion_ = summary_.running = leader;
  if (finalists.size() == 1) return settle(champion_);
  ++finals_;
  begin_round(std::move(finalists), rules.passes, rules.most_repeats);
}

// The model can be far too hopeful, and blocks sized by it would then take very many iterations.
void Study::begin_calibration() {
  begin_round({champion_}, 1, 1);
  block_length_ = std::min(block_length_, kLongestCalibration);
}

void Study::begin_round(std::vector<size_t> entrants, size_t passes, size_t most_repeats) {
  double slowest = 0;
  for (const size_t entrant : entrants) {
    summary_.entrants[entrant].standing = Standing::Racing;
    slowest = std::max(slowest, summary_.entrants[entrant].measured);
  }
  if (slowest == 0) slowest = summary_.entrants[0].predicted;
  const double length = std::clamp(std::floor(kBlockSeconds / slowest), 1.0, kLongestBlock);
  const double repeats = std::clamp(kRepeatSeconds / (length * slowest), 1.0, static_cast<double>(most_repeats));
  block_length_ = static_cast<size_t>(length);
  blocks_.assign(entrants.size() * passes * static_cast<size_t>(repeats), {});
  round_ = std::move(entrants);
  issued_ = 0;
}

void Study::settle(size_t winner) {
  for (Entrant& entrant : summary_.entrants) {
    if (entrant.standing == Standing::Racing || entrant.standing == Standing::Chosen)
      entrant.standing = Standing::Slower;
  }
  summary_.entrants[winner].standing = Standing::Chosen;
  champion_ = summary_.running = winner;
  summary_.settled = true;
}

}  // namespace theseus
