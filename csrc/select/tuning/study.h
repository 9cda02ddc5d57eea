// The search for the fastest variant of one collective and size class, by trials on the job's own requests.
//
// Trials come in rounds. A round runs each of its variants for one or more blocks: a request to warm up, then timed
// ones. Short requests are first timed on the default, to size the blocks. Screening rounds give each new variant one
// block, first the entrants and then the neighbours of the fastest. Final rounds interleave the close contenders for
// ever more blocks, and drop the slow ones.
//
// Every decision follows from the order of the requests and from times that all ranks have agreed on, so all ranks
// that make the same calls here run the same variant for the same request. A rank's own times only enter times().
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/types.h"
#include "select/tuning/variant.h"

namespace theseus {

enum class Standing : uint8_t { Waiting, Racing, Slower, Chosen, Removed };

struct Entrant {
  Variant variant;
  double predicted = 0;  // seconds for a request of the study's size; 0: there is no model
  double measured = 0;   // the same, on the slowest rank; 0: not measured
  Standing standing = Standing::Waiting;
};

struct StudySummary {
  Collective collective = Collective::AllReduce;
  uint64_t bytes = 0;   // the size that the times are for
  uint64_t trials = 0;  // requests spent on trials
  bool settled = false;
  size_t running = 0;  // the entrant that runs between trials
  std::vector<Entrant> entrants;
};

class Study {
 public:
  // `fallback` is entrant 0: what would run without the tuner. It stays unless another is clearly faster. Its predicted
  // time is above 0.
  Study(Collective collective, uint64_t bytes, Entrant fallback, SearchSpace space);

  // Returns the entrant's index, which never changes. A new one gets trials, even if the study had settled.
  size_t enter(const Variant& variant, double predicted);
  // Enters the neighbours of an entrant until there are `most_entrants`. Returns whether one is new.
  bool enter_neighbours(size_t entrant, size_t most_entrants);
  // Settles on an earlier job's result. Call before any request.
  void adopt(const Variant& variant, double predicted, double measured);
  // If this variant is an entrant, it is timed again now and then: against its own past while it is the study's choice,
  // and otherwise against that choice, with which it races again if it was the faster.
  void watch(const Variant& variant) { watched_ = variant; }
  bool is_watching() const { return summary_.settled && watched_entrant().has_value(); }
  // The watched variant is the choice and has become slower, so the comparison with the others no longer holds.
  bool is_outdated() const { return outdated_; }
  // Its time is known to have changed by this factor.
  void scale_time(size_t entrant, double factor) { summary_.entrants[entrant].measured *= factor; }
  // The variant cannot run any more.
  void remove(size_t entrant);

  struct Turn {
    size_t entrant = 0;
    std::optional<uint32_t> block = {};  // set: time the request, and pass the time to record()
  };
  // Which entrant runs the next request. `weight`: its predicted time over that of the study's size. `usable`: whether
  // an entrant can run it; the round waits for one that cannot but `is_preparing`. Changes nothing once the study has
  // settled, unless it is watching.
  Turn next(double weight, const std::function<bool(size_t)>& usable,
            const std::function<bool(size_t)>& is_preparing = {});
  // The same for a request that is no trial and does not count.
  size_t running(const std::function<bool(size_t)>& usable) const;
  // This rank's time for a request of the current round; 0 if the measurement failed.
  void record(uint32_t block, double seconds, double weight);

  // Whether this rank has run and timed the whole round.
  bool awaits_times() const { return !round_.empty() && issued_ == round_requests() && unrecorded_ == 0; }
  // This rank's seconds for each variant of the round; 0: none.
  std::vector<float> times() const;
  // Ends the round with the maximum of all ranks' times().
  void conclude(std::span<const float> agreed);

  bool settled() const { return round_.empty() && !any_waiting(); }
  const StudySummary& summary() const { return summary_; }

 private:
  struct Block {
    double seconds = 0;
    double weight = 0;
  };

  bool any_waiting() const;
  bool matters(double weight);
  size_t round_requests() const { return blocks_.size() * (block_length_ + 1); }
  size_t position_of(size_t block) const;
  double time_of(size_t entrant) const;
  std::vector<size_t> racing_by_time() const;
  void begin_round(std::vector<size_t> entrants, size_t passes, size_t most_repeats);
  void begin_watch_if_due(double weight);
  std::optional<size_t> watched_entrant() const;
  void conclude_watch(double seconds);
  void conclude_rematch(std::span<const float> agreed);
  void begin_calibration();
  void begin_screening(size_t control);
  void begin_final();
  void settle(size_t winner);

  StudySummary summary_;
  SearchSpace space_;
  size_t champion_ = 0;  // the entrant to beat
  uint32_t requests_ = 0;
  double seen_seconds_ = 0;  // predicted, of the requests before the first trial
  bool calibrated_ = false;
  int refinements_ = 0;
  size_t finals_ = 0;  // final rounds begun since the last screening

  std::optional<Variant> watched_;
  uint32_t unwatched_requests_ = 0;  // these two since the last round that watched
  double unwatched_seconds_ = 0;
  bool in_watch_round_ = false;
  int slow_watches_ = 0;  // in a row
  bool outdated_ = false;

  std::vector<size_t> round_;  // entrants; empty between rounds
  std::vector<Block> blocks_;
  size_t block_length_ = 1;  // timed requests
  size_t issued_ = 0;
  size_t unrecorded_ = 0;
  uint32_t skipped_ = 0;  // requests in a row that the due entrant could not run
};

}  // namespace theseus
