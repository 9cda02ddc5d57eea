// Preemption on a rail: between two chunks, the sender with the more urgent traffic goes first.
//
// Senders announce waiting traffic, with a lease, in a page that the host's processes share. Each sender checks the
// page before every chunk and yields to more urgent entries. So a transfer of hundreds of megabytes yields within one
// chunk, in whichever process it runs. A process that is killed or hangs delays others for at most kLeaseNs.
//
// Ageing prevents starvation: a sender that has yielded for long enough (priority/ageing.h) sends one chunk, and then
// yields again. However many senders wait, no two age within half of that time.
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

// The waiting traffic of one rail. All zero is valid. It lies in memory shared by processes that may die at any moment.
class EgressRail {
 public:
  // A process that has to wait for a core still counts.
  static constexpr uint64_t kLeaseNs = 100'000'000;

 private:
  friend class EgressTurn;
  static constexpr int kPlaces = 64;
  // Read without a lock: a torn read delays a sender until its next check, or lets one chunk pass.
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

  // Sets the urgency of the traffic that follows. Null `rail`: this sender never yields.
  void take_part(EgressRail* rail, const Urgency& urgency);
  bool takes_part() const { return rail_ != nullptr; }
  const Urgency& urgency() const { return urgency_; }

  // Announces waiting traffic. While it waits, this must be repeated more often than kLeaseNs.
  void wait(uint64_t now);
  // Nothing does any more.
  void leave();

  // Whether the next chunk may go, which takes the rail for `chunk_ns`.
  bool may_go(uint64_t now, uint64_t chunk_ns);
  // It went.
  void went(uint64_t now);
  // Whether the last may_go() found more urgent traffic. Low throughput is then not the rail's fault.
  bool yields() const { return held_since_ns_ != 0; }
  // Whether may_go() refused, and when to call it again.
  bool held() const { return yields() && !aged_; }
  uint64_t recheck_ns() const { return recheck_ns_; }

 private:
  enum class Before { None, OwnJob, OtherJob };
  Before find_more_urgent(uint64_t now) const;
  bool find_place(uint64_t now);

  EgressRail* rail_ = nullptr;
  Urgency urgency_;
  uint64_t token_ = 0;  // ours alone, on this machine
  EgressRail::Place* place_ = nullptr;
  uint64_t until_ = 0;
  uint64_t held_since_ns_ = 0;
  uint64_t recheck_ns_ = 0;
  bool aged_ = false;
};

// The rails of this host.
class Egress {
 public:
  static constexpr int kRails = 64;

  // This host's, made at first use and kept for the life of the process. If its page cannot be shared, one warning is
  // logged and processes do not yield to each other.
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
