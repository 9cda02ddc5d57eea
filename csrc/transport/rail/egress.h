// Who goes first on a rail: between two chunks, whoever has something more urgent to send.
//
// The urgent ones say in a page that the host's processes share what waits, and until when that counts; the others look
// there before each chunk, and hold. So a transfer of hundreds of megabytes yields within one chunk, whoever's process
// it is. What is said runs out by itself: a process that is killed, or hangs, holds nobody for longer than kLeaseNs.
//
// Nobody starves: who has been held for long enough (priority/ageing.h) sends one chunk, and is held anew. However many
// are held, no two of them do so within half of that time.
//
// No clock and no system call in here: the time comes in.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>

#include "base/result.h"
#include "priority/coflow.h"
#include "transport/rail/host_page.h"

namespace theseus {

// Whether `a` goes before `b`: a job of a higher level does; inside a job, the lower key. Different jobs of one level
// share.
constexpr bool goes_before(const Urgency& a, const Urgency& b) {
  if (a.job_level != b.job_level) return a.job_level > b.job_level;
  return a.job == b.job && a.key < b.key;
}

// What waits for one rail. All zero is valid. Lies in memory that processes share, each of which may end at any moment.
class EgressRail {
 public:
  // A process that has to wait for a core still counts.
  static constexpr uint64_t kLeaseNs = 100'000'000;

 private:
  friend class EgressTurn;
  static constexpr int kPlaces = 64;
  // Read without a lock: what is torn holds somebody for one look, or lets one chunk go.
  struct Place {
    std::atomic<uint64_t> owner;  // 0: free
    std::atomic<uint64_t> until;  // it counts until then
    std::atomic<uint64_t> job;    // its level above, which one below
    std::atomic<uint64_t> key;
  };

  alignas(64) std::atomic<uint64_t> aged_at_;
  alignas(64) Place places_[kPlaces];
};

// The part that one communicator has in one rail. Used by one thread at a time.
class EgressTurn {
 public:
  EgressTurn() = default;
  ~EgressTurn() { leave(); }
  EgressTurn(const EgressTurn&) = delete;
  EgressTurn& operator=(const EgressTurn&) = delete;

  // What comes is as urgent as this. Null: the rail is nobody's but ours, and nothing is held.
  void take_part(EgressRail* rail, const Urgency& urgency);
  bool takes_part() const { return rail_ != nullptr; }
  const Urgency& urgency() const { return urgency_; }

  // Something of ours waits for the rail; to be said again while it does, more often than kLeaseNs.
  void wait(uint64_t now);
  // Nothing does any more.
  void leave();

  // Whether the next chunk may go, which takes the rail for `chunk_ns`.
  bool may_go(uint64_t now, uint64_t chunk_ns);
  // It went.
  void went(uint64_t now);
  // Something more urgent waits, by the last may_go(): how little goes is no fault of the rail's.
  bool yields() const { return held_since_ns_ != 0; }
  // may_go() said no, and when to ask again.
  bool held() const { return yields() && !aged_; }
  uint64_t look_again_ns() const { return look_again_ns_; }

 private:
  enum class Before { Nobody, OwnJob, OtherJob };
  Before who_is_before(uint64_t now) const;
  bool find_place(uint64_t now);

  EgressRail* rail_ = nullptr;
  Urgency urgency_;
  uint64_t token_ = 0;  // ours alone, on this machine
  EgressRail::Place* place_ = nullptr;
  uint64_t until_ = 0;
  uint64_t held_since_ns_ = 0;
  uint64_t look_again_ns_ = 0;
  bool aged_ = false;
};

// The rails of this host.
class Egress {
 public:
  static constexpr int kRails = 64;

  // This host's, made when first asked for and kept for the life of the process. Where its page cannot be shared, that
  // is said once, and processes do not yield to each other.
  static Egress& for_this_host();
  // `host`: host_identity().
  static Result<std::unique_ptr<Egress>> open(const std::string& host);
  ~Egress();

  EgressRail& rail(int rail);

 private:
  struct Page;
  explicit Egress(std::unique_ptr<HostPage> shared);

  std::unique_ptr<HostPage> shared_;
  std::unique_ptr<Page> own_;  // where there is none to share
};

}  // namespace theseus
