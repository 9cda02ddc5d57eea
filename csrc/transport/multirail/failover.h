// Rail failover, the sending side: what a slow or dead rail holds is resent over another one. Plans do not notice.
//
// A path is all that leads to one peer over one rail: the ports of plans, and a spare connection. Paths to the same
// peer are compared by what the peer's host acknowledges while data waits (PathMeter, PathJudge).
//
// - A path that stands still for more than a few round trips while another moves, or that is far slower, is avoided:
//   its ports send nothing new, and all that has not arrived goes out again over the other paths' spare connections.
// - A path that is somewhat slower has its waiting messages taken by idle paths.
// - A path that the plan loads less than the others may be slower by as much.
// - A backup rail is another rank's NIC or a slower network, whose rate says nothing about this path. It serves
//   only when a path stands still for much longer than congestion explains.
// - An avoided path is restored when it has drained and a trial message passes it fast enough, or after seconds in
//   which nothing was to be sent over it.
// - Where connections are replaced, a path that stays still gets spare connections on all rails, not only on the next.
//
// The receiver (FailoverReceiver) takes each message once and in order. Its receipts bound how far resent messages may
// run ahead of it.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "transport/attachment.h"
#include "transport/multirail/send_port.h"
#include "transport/multirail/spare.h"
#include "transport/rail/path_meter.h"

namespace theseus {

class RailFailover {
 public:
  using RouteTo = std::function<Result<Route>(int peer, int pair)>;
  RailFailover(const RailContext& context, RouteTo route_to) : context_(context), route_to_(std::move(route_to)) {}

  // The ports must still exist.
  ~RailFailover();
  RailFailover(const RailFailover&) = delete;
  RailFailover& operator=(const RailFailover&) = delete;

  // `rails`: those that lead to the port's peer; at least two.
  void add(RailSendPort* port, const PeerRails& rails);
  // Measures paths, changes their states, and resends.
  void progress(uint64_t now);
  // Whether another rail than this route's leads to its peer.
  bool has_other_rail(const Route& route) const;
  // Whether the route's peer gave a sign of life over another rail within the heartbeat timeout.
  bool heard_elsewhere(const Route& route, uint64_t now) const;
  // As SpareSender::check_idle().
  void check_idle_spares(int peer, uint64_t now);
  // The spare connections to a peer.
  std::vector<const RailSender*> spares_to(int peer) const;
  // Whether progress() has work even if no request waits.
  bool unsettled() const;
  // When progress() should be called next, at the latest.
  uint64_t due_ns() const { return assess_at_ns_; }
  void add_waits(WaitSet& waits) const;
  void shut_down();

 private:
  enum class State { Good, Slow, Bad };
  using Resend = SendWindow::Resend;

  // One message over an avoided path, to see whether it has recovered.
  struct Trial {
    enum class Phase { None, Armed, Running } phase = Phase::None;
    RailSendPort* port = nullptr;
    uint64_t from = 0;             // bytes that the port had handed over before
    uint64_t at_ns = 0;            // when it began, or when the next may
    uint64_t delivered_at_ns = 0;  // 0: not yet
    uint64_t backoff_ns = 0;
    uint64_t passed_at_ns = 0;
  };
  // One message of a stalled path over another rail, to tell a failed rail from a peer that does not read.
  struct Probe {
    uint64_t next_at_ns = 0;
    RailSendPort* port = nullptr;
    uint64_t sequence = 0;
  };
  struct Path {
    std::vector<RailSendPort*> ports;
    size_t next_port = 0;
    std::unique_ptr<SpareSender> spare;
    PathMeter meter;
    PathJudge judge;
    State state = State::Good;
    Probe probe;
    Trial trial;
    uint64_t needed_at_ns = 0;  // while it is avoided: when something was last to be sent over it
    double load = 1;            // RailSendPort::load() of its ports, when they last had something to send
    int rail = 0;
    int spare_channel = kSpareChannel;
    bool backup = false;
    bool lone = false;  // no other path is comparable to it

    // What was measured before says nothing about the path in this state.
    void restart_as(State next) {
      state = next;
      meter.restart_window();
      judge.assume(1);
    }
    bool can_resend() const { return spare != nullptr && spare->sender().open(); }
  };
  struct Peer {
    std::vector<Path> paths;  // by Route::pair
    size_t next_path = 0;
    uint64_t queried_at_ns = 0;
    uint64_t round_ns = 0;  // what its best path needs for a few pieces
    bool active = false;    // busy() at the last assessment
  };

  void open_spare(int rank, Peer& peer, size_t pair);
  void renew_spares(int rank, Peer& peer, uint64_t now);
  static void measure(Path& path, uint64_t now, uint64_t window_ns);
  void decide(Peer& peer, Path& path, uint64_t now);
  void probe(Peer& peer, Path& path, uint64_t now);
  static void log_change(const Path& path, const std::string& change);
  static void avoid(Path& path, uint64_t now, const char* reason);
  static void restore(Path& path);
  static void try_to_restore(Path& path, double usual_rate, uint64_t min_allowed_ns, uint64_t now);
  bool resend(Peer& peer, uint64_t now);
  bool resend_one(Peer& peer, const Path& path, RailSendPort& port, Resend which, uint64_t now);
  static bool take_back_one(const Peer& peer, const Path& path, RailSendPort& port, uint64_t now);
  static bool has_healthy_other(const Peer& peer, const Path& path);
  static bool is_silent(const Path& path, uint64_t now);
  static void drive_spares(Peer& peer, uint64_t now);
  SpareSender* choose_spare(Peer& peer, const Path& path, bool only_idle, uint64_t now);
  bool idle(int rail) const;
  bool busy(const Peer& peer) const;
  uint64_t round_ns(const Peer& peer) const;
  static uint64_t standstill_limit_ns(const Peer& peer, const Path& path);
  static double best_other_rate(const Peer& peer, const Path& path, uint64_t now);
  static double worst_good_rate(const Peer& peer, const Path& path, uint64_t now);
  static bool heard_elsewhere(const Peer& peer, const Path& path, uint64_t now);
  static bool has_other(const Peer& peer, const Path& path);

  const RailContext& context_;
  const RouteTo route_to_;
  std::map<int, Peer> peers_;
  size_t ports_ = 0;
  uint64_t assess_at_ns_ = 0;
  bool active_ = false;
};

}  // namespace theseus
