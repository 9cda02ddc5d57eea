// The control plane of a communicator: liveness, failures and small exchanges. It carries no data of collectives.
//
// Rank 0's process is the hub. Every rank holds one FrameSession with it, served by the watch threads, so that
// heartbeats go out while the ranks' own threads compute or wait. The hub broadcasts two kinds of event. A departure
// (bootstrap/control/departures.h): a rank left, or its process ended. A failure, which ends the communicator for
// all: a rank reported one, or sent no heartbeat for THESEUS_HEARTBEAT_TIMEOUT (unless there is Patience). If rank 0
// leaves but its process lives on, the hub serves until all ranks have left.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "base/result.h"
#include "bootstrap/address.h"
#include "bootstrap/control/departures.h"

namespace theseus {

inline constexpr size_t kMaxGatherBlob = 1 << 20;

// "rank 3 (host h, pid p)", of a rank of this process.
std::string own_rank_name(int rank);

// A rank's position. Heartbeats carry it, so that error messages can name late ranks.
struct Progress {
  int rank = -1;
  uint64_t request = 0;
  uint32_t signature_hash = 0;
};

// Makes a control plane wait for silent ranks, which may be paused. Ranks that end are still noticed at once.
struct Patience {
  // Whether the hub still waits for a rank that has not come in time. Called on the watch thread.
  std::function<bool(int rank)> may_still_come;
};

class ControlPlane {
 public:
  // Joins the control plane. Rank 0 opens the hub, at its ProcessServer, which is what `hub` names (ignored by rank 0).
  // Returns when the hub has answered; ranks that do not come within the heartbeat timeout count as dead.
  // `listeners`, for rank 0: each rank's ProcessServer. Without them the hub takes a reset for that rank's end.
  static Result<std::unique_ptr<ControlPlane>> connect(const CommId& communicator, int rank, int ranks,
                                                       const std::vector<Address>& hub, const Deadline& deadline,
                                                       const std::optional<Patience>& patience = std::nullopt,
                                                       std::vector<std::vector<Address>> listeners = {});
  // As close().
  ~ControlPlane();

  // Every rank's blob, by rank, each at most kMaxGatherBlob. All ranks call it in the same order, one thread at a time.
  // Fails with status() once that is not ok, RemoteError if a rank has left, Timeout after `timeout_s` (negative:
  // never), the cancel flag's InvalidUsage, or interrupted_status(). `despite_failure` ignores status(), as is needed
  // after a revoke.
  Result<std::vector<std::string>> all_gather(const std::string& blob, double timeout_s);
  Result<std::vector<std::string>> all_gather(const std::string& blob, const Deadline& deadline,
                                              bool despite_failure = false);
  // Whether all ranks are here within about `seconds`, with the same `place`, which is not empty. All get the same
  // answer, also those that come later, and the control plane stays usable. It counts as an exchange. A rank that is
  // cut off waits beyond `seconds` only if that happens just after it has heard from all.
  bool try_barrier(const std::string& place, double seconds, const Deadline& deadline);

  // While set, a rank that is silent or out of reach fails nothing, and rank 0 warns of it. All ranks set the same.
  void fail_open(bool fails_open);
  bool fails_open() const;

  // Records the failure here and broadcasts it. The first failure wins.
  void fail(const Status& status, bool revocation = false);
  // Whether the first failure was a revocation.
  bool revoked() const;
  // Ok, or the first failure this rank learnt of. Cheap enough for polling loops.
  Status status() const;
  bool failed() const;
  const std::shared_ptr<Departures>& departures() const;
  // Whether the hub is gone, so that the control plane reports no more departures and failures.
  bool hub_lost() const;
  // Called on the watch thread at the first failure (at once where it was before), at most once each, and never after
  // close() or drop() returned, unless called from inside a callback. Must not block, nor take a lock
  // under which close() or drop() is called: these wait for it.
  void on_failure(std::function<void(const Status&)> callback);

  // `description`: not empty where this rank has waited in that request for long. Two ranks that wait in the same
  // request with different hashes will wait for ever: the hub fails the communicator, naming both. Request 0: none.
  void set_progress(uint64_t request, uint32_t signature_hash, std::string description = {});
  // Further listeners of rank 0, at which a broken connection may be replaced.
  void add_hub_addresses(std::vector<Address> addresses);
  // For a rank that knows of mismatched calls, but not which: `calls` (<= kMaxGatherBlob) go to the on_calls() callback
  // of all others, where one that differs is to fail(). Returns status() once that is not ok, or after `timeout_s`.
  Status show_calls(const std::string& calls, double timeout_s);
  // Under the rules of on_failure().
  void on_calls(std::function<void(const std::string&)> callback);
  // A short message for the on_message() callback of one rank. It is dropped if that rank or the hub is gone.
  void send_message(int rank, const std::string& message);
  // Under the rules of on_failure().
  void on_message(std::function<void(int source, const std::string&)> callback);
  // The rank that is furthest behind, as of the hub's last heartbeat; rank -1 before the first.
  Progress slowest() const;

  // Leaves: the others get the departure. Does not wait for them. The first of leave(), close() and drop() counts.
  void leave(const Departure& departure);
  // The same with an orderly departure.
  void close();
  // Sets the departure that the other ranks get when this process exits, as it is about to. On the watch thread.
  void announce_exit(const Departure& departure);
  // Leaves without notice, like a killed process. For tests.
  void drop();

 private:
  struct Leaf;
  explicit ControlPlane(std::shared_ptr<Leaf> leaf);
  std::shared_ptr<Leaf> leaf_;
  uint32_t generation_;
};

}  // namespace theseus
