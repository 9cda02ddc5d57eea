// Decides whether the ranks that have left keep a call of this rank from finishing (docs/reference/rank-endings.md).
// A check that finds such a rank stops this one with that rank's message (RankControl::stop_for).
#pragma once

#include <atomic>
#include <functional>
#include <optional>
#include <vector>

#include "base/clock.h"
#include "ranks/calls/call.h"
#include "ranks/rank_control.h"

namespace theseus {

class DepartedRanks {
 public:
  DepartedRanks(const Team& team, RankControl& control) : team_(team), control_(control) {}

  // From now on a departure is no longer a failure. Call once the links exist, before this rank reports ready.
  void tolerate();

  bool any() const { return any_.load(std::memory_order_acquire); }
  std::optional<Departures::Entry> first_abnormal() const;

  // For a rank that a kernel waits for; -1 is no rank.
  Status check_rank(int rank);
  // For a collective that has not finished: fails if it depends on a rank that left before beginning it.
  Status check_collective(const RequestSignature& request);
  // For a request on the host that is blocked on `links`.
  Status check_awaited(Links& links, const std::function<void(Awaited&)>& list_awaited, uint64_t waited_ns);
  // Before a call starts, under the communicator's lock: fails if its data is for a rank that has left.
  Status check_receiver(int peer);
  Status check_receivers(const CollectiveCall& call);

  struct AgreementWait {
    uint64_t since_ns = now_ns();
    bool overdue = false;
  };
  // Polled during an agreement: the departure that keeps it from being decided, if any. `neighbours`: the ranks that
  // this one exchanges agreement messages with.
  std::optional<Departures::Entry> blocks_agreement(AgreementWait& wait, const std::vector<int>& neighbours) const;

 private:
  Departures& departures() const { return *control_.departures(); }
  // The first abnormal departure, else the first.
  Departures::Entry main_departure() const;

  const Team& team_;
  RankControl& control_;
  std::atomic<bool> any_{false};
};

}  // namespace theseus
