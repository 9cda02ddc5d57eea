// The ranks that have left a communicator, as far as this rank knows (docs/reference/rank-endings.md).
//
// A departure is not a failure: it only means that the rank will send and receive nothing more. A request fails when it
// needs something that such a rank has not sent. The control plane and the peer monitor add departures; every waiting
// thread reads them.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "base/wire.h"

namespace theseus {

// A broken connection may be noticed before its rank's departure is. Errors wait this long for the better explanation.
inline constexpr double kDepartureNoticeSeconds = 2;

// In a departure's message, this begins the failure that may have made the rank exit.
inline constexpr std::string_view kEarlierFailure =
    "; another of its communicators, with other rank numbers, had failed: ";

struct Departure {
  enum class Kind : uint8_t {
    Orderly,   // by destroy, finalize or exit status 0
    Abnormal,  // by abort, another exit status, a signal or silence
    Stopped,   // its communicator has failed, but the rank may still shrink it
  };
  Kind kind = Kind::Abnormal;
  std::string message;  // "rank 1 (host h, pid p) destroyed its communicator"

  std::string encode() const;
  // Check the reader for malformed input. An overlong message is truncated.
  static Departure read(WireReader& in);
  // Of a process that ended without a notice. `name`: "rank 1 (host h, pid p)".
  static Departure abrupt(const std::string& name);
};

class Departures {
 public:
  struct Entry : Departure {
    int rank = 0;
    size_t order = 0;       // among all departures, from 0
    uint64_t known_ns = 0;  // when this rank learnt of it
  };

  explicit Departures(int ranks) : order_of_rank_(static_cast<size_t>(ranks), kPresent) {}

  // The first departure of a rank counts. A rank that does not exist is ignored.
  void add(int rank, Departure departure);
  // Calls `listener` for every departure so far, and for later ones on the thread that adds them, under the lock: it
  // must not block nor use this object. Replaces the listener before, which is not running afterwards.
  void listen(std::function<void(const Entry&)> listener);

  size_t count() const { return count_.load(std::memory_order_acquire); }
  std::optional<Entry> find(int rank) const;
  // How the rank left; empty if it has not.
  std::string message_of(int rank) const { return find(rank).value_or(Entry()).message; }
  Entry at(size_t order) const;
  // The first that was not orderly.
  std::optional<Entry> first_abnormal() const;

  // Asks for the rank to be monitored directly (ranks/peer_monitor.h), as the hub may be gone. Cheap to repeat.
  void probe(int rank) const;
  // The same while no rank has left, for one whose connection has failed for good: it may be unable to tell the hub.
  void probe_broken(int rank) const;
  void set_prober(std::function<void(int)> prober);

  // For a failure that is found between calls. Others may wait for this rank's messages while it makes no call.
  void report_failure(const Status& failure) const;
  // `handler` runs while the links are borrowed, and must not block. Waits for a running handler, and replaces it.
  void on_failure(std::function<void(const Status&)> handler);

  // A rank had not begun the collective `next_request` when a departure was known already. The departed rank cannot
  // have completed a collective from that one on whose result depends on every rank.
  void note_position(uint64_t next_request);
  // Whether such a collective with this id (its low 32 bits) is known to lack a rank.
  bool lacks_a_rank(uint32_t request) const;

 private:
  static constexpr size_t kPresent = SIZE_MAX;

  std::atomic<size_t> count_{0};
  mutable std::mutex mutex_;  // guards what follows
  std::vector<size_t> order_of_rank_;
  std::vector<Entry> entries_;
  std::optional<uint64_t> horizon_;  // the lowest position noted
  std::function<void(const Entry&)> listener_;
  std::function<void(int)> prober_;
  mutable std::mutex handler_mutex_;  // its own, because the handler uses the control plane, which adds departures
  std::function<void(const Status&)> failure_handler_;
};

}  // namespace theseus
