// This rank's end of the control plane: it tells the other ranks of failures and of its own departure, takes in their
// failures, and runs small exchanges. With one rank it only updates the CommState. Thread-safe unless noted.
//
// A communicator fails in one of two ways (docs/reference/rank-endings.md). fail() fails it on all ranks. stop() fails
// it on this rank alone, which the others see as a departure: the error then spreads along the ranks that wait for each
// other, and spares those that can still finish.
#pragma once

#include <atomic>
#include <memory>
#include <string>
#include <vector>

#include "bootstrap/control/control_plane.h"
#include "ranks/comm_state.h"
#include "ranks/peer_monitor.h"
#include "ranks/team.h"

namespace theseus {

class RankControl {
 public:
  RankControl(const Team& team, CommState& state) : team_(team), state_(state) {}

  // Joins the control plane, after the rendezvous. `next_request` is read until close().
  Status connect(const Deadline& deadline, const std::atomic<uint64_t>& next_request);
  // No callback reports a failure or a departure afterwards.
  void close();
  // Both are null before connect(), and with one rank.
  ControlPlane* plane() const { return plane_.get(); }
  const std::shared_ptr<Departures>& departures() const { return departures_; }
  // As in ControlPlane.
  void fail_open(bool fails_open) {
    if (plane_ != nullptr) plane_->fail_open(fails_open);
  }

  // A communicator that works on two kinds of memory has links besides its team's. They outlive this object.
  void add_links(Links& links) {
    if (&links != team_.links.get()) second_links_.store(&links);
  }
  // As in Links, for both. The first is under the communicator's lock.
  void close_links();
  void withdraw_references(int rank);

  // These return the communicator's first failure, which may be an earlier one.
  Status fail(const Status& status);
  // fail(), and closes the links because a request is left unfinished. Under the communicator's lock.
  Status abandon(const Status& status);
  // Ranks that wait for this one get `message`.
  Status stop(const std::string& message, const Status& status);
  Status stop_for(const Departure& cause) { return stop(cause.message, Status::remote(cause.message)); }
  Status interrupt();
  // Polled during a wait: the failure, or interrupt() where the calling thread was interrupted.
  Status check_alive();

  Status revoke();
  // By any rank.
  bool revoked() const;
  // Whether the communicator may be split, shrunk or grown: it is usable or revoked.
  Status derivable() const;

  // `how` continues this rank's name: "destroyed its communicator". The first departure counts.
  void announce_departure(Departure::Kind kind, const std::string& how);
  // Sets the departure that the others get when this process ends. Only in phase Ready.
  // `earlier`: the failure of another communicator of the process, or ok.
  void announce_exit(int exit_status, const Status& earlier);
  // Tells the hub which collective this rank has long waited in, so that it finds ranks that wait in different calls.
  // Null: the wait is over.
  void report_waiting(const SignatureTag* tag);

  // Every rank's blob, by rank. A failure ends the communicator. Under the communicator's lock.
  Result<std::vector<std::string>> exchange(const std::string& blob, const Deadline& deadline);

 private:
  void announce(const Departure& departure);

  const Team& team_;
  CommState& state_;
  std::unique_ptr<ControlPlane> plane_;
  std::shared_ptr<Departures> departures_;
  std::unique_ptr<PeerMonitor> monitor_;
  std::atomic<Links*> second_links_{nullptr};
  std::atomic<bool> revoked_here_{false};
};

}  // namespace theseus
