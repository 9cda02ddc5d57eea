// The life cycle of a sender's queue pairs: when to open one, when it may carry data, when it has failed, and when to
// try its path again. The verbs transport and the net plugin each drive one: they report events and the time, and carry
// out the actions. Pure.
//
//   Opening --connected()--> Probing --drained()--> Ready
//      |                        |                     |
//      +------------------------+---------------------+--fail(), stop(), tick()--> Stopped --forget()-->
//
// Without a fallback, a pair that its NIC has not given up is kept until a pair of another path has just worked. It
// outlives a short outage, whereas a new one could be set up only while the peer can be told.
//
// A parked set has no queue pairs, and opens none until want() is called again.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <list>
#include <optional>
#include <vector>

#include "base/rdma/fabric_classes.h"
#include "base/result.h"
#include "transport/path_set.h"

namespace theseus::verbs {

class QueuePairSet {
 public:
  enum class State { Opening, Probing, Ready, Stopped };

  // It keeps its address until forget().
  struct Pair {
    uint32_t id = 0;  // from 1 on
    size_t path = 0;
    FabricClass fabric_class;
    State state = State::Opening;

    // The driver keeps these three. tick() derives all times from them, so the data path reads no clock.
    uint64_t posted = 0;  // writes
    uint64_t acknowledged = 0;
    bool carried = false;  // data, since the last tick

    uint64_t acknowledged_at_tick = 0;
    bool was_busy = false;
    uint64_t unchanged_ns = 0;  // for which it has waited in vain, or has been idle
    uint64_t unused_ns = 0;
    uint64_t unheard_ns = 0;  // since its last acknowledgement

    bool busy() const { return posted != acknowledged; }
  };

  struct Action {
    enum class Kind {
      Open,     // make the pair, and ask the peer for its end
      Probe,    // post an empty write on it
      Destroy,  // and tell the peer; its Open is left out if that was still to come
      PathFailed,
      PathRecovered,
    };
    Kind kind = Kind::Open;
    size_t path = 0;
    uint32_t pair = 0;
  };

  struct Options {
    size_t paths = 1;
    size_t pairs_per_path = 1;  // of one class
    size_t max_pairs = SIZE_MAX;
    bool stop_together = false;  // the peer cannot destroy one pair alone
    bool has_fallback = false;   // something else carries the data when no path does
  };

  struct Conditions {
    bool in_use = true;           // the connection has had work since the last tick
    bool awaits_peer = false;     // for a write of the peer, which may have been lost with its pair
    bool peer_is_silent = false;  // over the channel that sets pairs up
    PathSet suspect = 0;          // have just failed for another connection
    // Asked before an unused pair is stopped, since that takes the peer. If it is set, a silent peer is waited for.
    std::function<bool()> peer_answers = nullptr;

    bool may_stop() const { return peer_answers == nullptr || peer_answers(); }
  };

  QueuePairSet(const Options& options, uint64_t now);

  // A connected pair keeps its class, so those of an earlier class stay until they have long been unused.
  void want(PathSet paths, FabricClass fabric_class);
  // Whether the ports of a path are up, before each tick. Pairs of a port that is down fail, unless they are kept.
  void set_port(size_t path, const Status& status);
  void connected(Pair& pair);
  // All its writes are acknowledged.
  void drained(Pair& pair);
  void fail(Pair& pair, const Status& why);
  // Without blaming the path, so a new pair follows without backoff.
  void stop(Pair& pair);
  void forget(uint32_t id);
  void park();
  // At least every 50 ms.
  void tick(uint64_t now, const Conditions& conditions);

  // To be called after each event, until there is none. An action may cause further events.
  std::optional<Action> next_action();

  // Null if it is stopped or unknown.
  Pair* find(uint32_t id);
  const std::list<Pair>& pairs() const { return pairs_; }
  bool parked() const { return wanted_ == 0; }
  PathSet ready() const;
  // Why the path's last pair has failed; ok once a new one is ready.
  const Status& failure(size_t path) const { return paths_[path].failure; }
  // Those that have failed, or would if another path worked.
  PathSet troubled() const;

 private:
  struct Path {
    Status port;
    Status failure;
    uint64_t retry_at_ns = 0;
    uint64_t backoff_ns = 0;
  };

  void open_wanted();
  void enter(Pair& pair, State state);
  void set_failure(size_t path, const Status& why);
  bool may_give_up(size_t path) const;
  void advance_timers(Pair& pair, uint64_t step_ns);
  void check(Pair& pair, const Conditions& conditions);
  void check_stall(Pair& pair, const Conditions& conditions);

  const Options options_;
  std::vector<Path> paths_;
  std::list<Pair> pairs_;
  std::deque<Action> actions_;
  uint32_t last_id_ = 0;
  PathSet wanted_ = 0;
  PathSet stalled_ = 0;
  bool seeks_other_path_ = false;  // a pair that was kept at the last tick has writes waiting
  FabricClass class_;
  uint64_t now_;  // of the last tick
  uint64_t idle_ns_ = 0;
  uint64_t stall_timeout_ns_;
};

}  // namespace theseus::verbs
