// The search for the fastest variant of one collective and size class, by trials on the job's own requests.
//
// Challengers race against a champion, in rounds. Each block of a challenger gives one ratio to the champion's time.
// The first round screens the entrants, later ones add the neighbours of the fastest and time the contenders again. The
// race ends when no contender is left or its budget is spent. Its winner is only a nominee, which the Judge compares
// with the choice so far. A single challenger goes there without a race.
//
// The choice is then watched: timed now and then against its own past, and more rarely against a beaten variant. A
// lasting change of its time, or a lost rematch, begins another race.
//
// Every decision follows from the order of the requests and from times that all ranks have agreed on, so all ranks
// that make the same calls here run the same variant for the same request. A rank's own times only enter times().
#pragma once

#include <array>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <span>
#include <vector>

#include "select/tuning/judge.h"
#include "select/tuning/round.h"
#include "select/tuning/study_summary.h"
#include "select/tuning/transfer_times.h"
#include "select/tuning/watch.h"

namespace theseus {

class Study {
 public:
  // The entrants that the first round has room for, with the champion.
  static constexpr size_t kFirstRound = 7;

  // `fallback` is entrant 0: what would run without the tuner. It stays unless another is clearly faster. Its predicted
  // time is above 0.
  Study(Collective collective, uint64_t bytes, Entrant fallback, SearchSpace space);

  // Returns the entrant's index, which never changes. A new one gets trials, even if the study had settled. Enter the
  // most promising first: a race may have no room for the last built-in ones.
  size_t enter(const Variant& variant, double predicted);
  // Enters the neighbours of an entrant until there are `most_entrants`.
  void enter_neighbours(size_t entrant, size_t most_entrants);
  // Settles on an earlier job's result. Call before any request. The other entrants race only after a lasting change.
  void adopt(const Variant& variant, double predicted, double measured);
  // The entrant runs from now on, and is judged meanwhile. `before`: this rank's latest times of entrant 0; 0: none. A
  // large gain over these spares entrant 0 further requests. `least_speed`: that of the slowest NIC, as a fraction.
  // Where it explains such a gain, one fresh request of entrant 0 can show it too. Call before any request.
  void switch_first(size_t entrant, const std::array<double, 2>& before, double least_speed);
  // Updates that speed. Beside a far slower NIC, the stalls of entrant 0 count against it.
  void follow_speed(double least_speed);
  // While set, entrant 0 may never finish. It then gets no rematch, and no pair unless it has such times.
  void avoid_default(bool avoids) { avoids_default_ = avoids; }
  // Another variant takes the entrant's place and its standing. If that has lost, it gets the next rematch.
  void replace(size_t entrant, const Variant& variant);
  // The variant cannot run any more.
  void remove(size_t entrant);

  struct Turn {
    size_t entrant = 0;
    std::optional<uint32_t> block = {};  // set: time the request, and pass the time to record()
  };
  // Which entrant runs the next request. `weight`: its predicted time over that of the study's size. `usable`: whether
  // an entrant can run it; the round waits for one that cannot but `is_preparing`. Changes nothing while is_idle().
  Turn next(double weight, const std::function<bool(size_t)>& usable,
            const std::function<bool(size_t)>& is_preparing = {});
  // The same for a request that is no trial and does not count.
  size_t running(const std::function<bool(size_t)>& usable) const;
  void record(uint32_t block, const TimedRequest& request) { round_.record(block, request); }
  // The study's share of the job's time since the last call. May end is_idle().
  void elapse(double seconds);

  // The requests that the current round has yet to run.
  size_t requests_left() const { return round_.requests_left(); }
  // Whether this rank has run and timed the whole round.
  bool awaits_times() const { return round_.is_timed(); }
  // This rank's seconds for each block of the round; 0: none.
  RoundTimes times() const { return round_.times(); }
  // Ends the round with the meet of all ranks' times().
  void conclude(RoundTimes times);

  // No race is due or under way.
  bool settled() const { return summary_.settled; }
  bool is_judging() const { return nominee_.has_value(); }
  // Requests run the winner untimed, so they need not ask.
  bool is_idle() const { return settled() && round_.requests_left() == 0; }
  // It has settled, and has something to compare the winner with. Only then does elapse() count.
  bool is_watched() const { return settled() && summary_.entrants.size() > 1 && !(avoids_default_ && choice_ != 0); }
  // A watch has found a winner to take the time with which it won or was stored.
  bool has_confirmed_time() const { return watch_.has_confirmed(); }
  // Such a time has changed for good, and no late rank explains that. Results no longer tell of the machine as it was.
  bool has_seen_change() const { return has_seen_change_; }
  const StudySummary& summary() const { return summary_; }

 private:
  enum class Purpose : uint8_t { Calibration, Race, Pair, PairWithPast, OneRequest, Watch };

  bool is_trying() const { return !round_.empty() && purpose_ != Purpose::Calibration && purpose_ != Purpose::Watch; }

  double champion_seconds() const;
  size_t block_length() const;
  double estimate_of(size_t entrant) const;
  std::vector<size_t> entrants_that_are(Standing standing) const;
  std::vector<size_t> contenders() const;
  std::vector<size_t> newcomers(size_t leader);
  std::optional<size_t> next_rival() const;
  double cost_of_rematch(double rival_seconds) const;
  void begin_if_due();
  void begin_round(Purpose purpose, const std::vector<size_t>& order, size_t length);
  bool begin_race_round();
  void end_race();
  void nominate(size_t entrant);
  void begin_pair(size_t nominee);
  void begin_one_request(const Judge::Side& nominee_times);
  void conclude_pair(const Judge::Side& holder, const Judge::Side& challenger, size_t nominee);
  void take_ratios(const Round& round, std::span<const float> agreed);
  void conclude_watch(const Round& round, std::span<const float> agreed, std::span<const float> longest);
  void promote_winner(size_t least_blocks);
  void drop_losers();
  void reopen_for(size_t entrant);
  void reopen_for_all();
  void settle(size_t winner);

  StudySummary summary_;
  SearchSpace space_;
  size_t choice_ = 0;                        // the entrant that the judge has last confirmed
  size_t champion_ = 0;                      // the entrant to beat
  std::vector<std::vector<double>> ratios_;  // by entrant: this race's times over the champion's, ascending
  size_t spent_ = 0;                         // of the race's budget
  bool explores_ = true;                     // the race may enter neighbours

  uint32_t requests_ = 0;  // these two before the first trial
  double seen_weight_ = 0;
  uint32_t calibrations_ = 0;

  TransferTimes transfer_times_;
  std::optional<size_t> nominee_;
  Judge judge_;
  Judge::Side nominee_times_{};  // of its last pair, with which one request of the choice is compared

  Watch watch_;
  std::map<size_t, double> longest_;  // by entrant: the longest time of all ranks in its last round of trials
  double first_seconds_ = 0;          // the choice's confirmed time before its first lasting change; 0: none yet
  size_t last_rival_ = 0;
  bool avoids_default_ = false;
  bool has_far_slower_nic_ = false;
  bool expects_large_gain_ = false;
  bool has_settled_ = false;
  bool has_seen_change_ = false;

  Round round_;
  Purpose purpose_ = Purpose::Race;
  size_t warm_ = 0;       // the entrant that ran last
  uint32_t skipped_ = 0;  // requests in a row that the due entrant could not run
};

}  // namespace theseus
