// THESEUS_TUNE_FILE: rank 0 of a communicator reads it for all ranks, and appends what the tuner settles on.
// A process whose communicators replace each other also recalls their choices without a file.
#pragma once

#include <string>
#include <vector>

#include "ranks/team.h"
#include "select/tuning/tuning_file.h"

namespace theseus {

class TuningStore {
 public:
  // For a team of several ranks. On rank 0, reads the file; one that is faulty gets a warning and is left alone.
  explicit TuningStore(const Team& team);

  // The choices for this communicator's shape, if this rank knows any. All ranks take() the first offer.
  std::string offer() const;
  Status take(const std::string& first_offer);

  // Null where no earlier job has tuned the size class of `bytes`.
  const TunedChoice* find(Collective collective, uint64_t bytes) const;
  void keep(Collective collective, uint64_t bytes, const Variant& variant, double seconds);

 private:
  Status read();
  void give_up(const Status& why);

  std::string path_;  // empty: this rank does not write
  std::string shape_;
  std::vector<TunedChoice> choices_;  // at most one for a collective and size class
};

}  // namespace theseus
