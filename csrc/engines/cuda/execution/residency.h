// Admission control for the launches of all communicators of this process on one GPU. TBs that wait for each other must
// all be resident at once, or they deadlock.
//
// On each rank, a communicator's launches run one after another, and its ranks on this GPU wait for each other. So when
// the first of them launches, the communicator claims room for all its ranks in this process, and keeps the claim until
// none has work in flight. A communicator that does not fit beside the others waits on the GPU for their work in
// flight; all its ranks wait for the same events. Processes that share a GPU divide it by their numbers of ranks, as
// far as common communicators reveal these: a process cannot see what else runs.
//
// If communicators do not fit beside each other, all ranks must call them in the same order, as NCCL also requires.
#pragma once

#include <cstdint>
#include <deque>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "drivers/cuda/api.h"

namespace theseus {

// A communicator's ranks on one GPU.
struct DeviceSharers {
  CommId communicator;
  int ranks = 1;  // on this GPU
  int here = 1;   // of them, in this process
};

class Residency {
 public:
  // The instance for one device; never destroyed.
  static Residency& of(cuda::Driver& driver, int device);
  Residency(cuda::Driver& driver, int device) : driver_(driver), device_(device) {}

  // One rank. It cannot move, because the gates of other ranks refer to it.
  class Member;
  std::unique_ptr<Member> join(const DeviceSharers& sharers);

 private:
  struct Event {
    Member* whose;
    cuda::Event event;
  };
  struct Claim {
    DeviceSharers sharers;
    std::set<Member*> members{};
    uint64_t size = 0;          // share of the GPU, in units of 1/kWhole, for all ranks here
    uint64_t captured = 0;      // the same for what graphs may launch at any time
    uint64_t gates = 0;         // how often the claim had to wait for others to grow
    std::vector<Event> gate{};  // unfinished events that the last growth waits for
  };
  static constexpr uint64_t kWhole = 1 << 20;

  uint64_t limit() const;
  uint64_t need(const Claim& claim, uint64_t blocks, uint64_t resident) const;

  cuda::Driver& driver_;
  const int device_;
  std::mutex mutex_;
  std::list<Claim> claims_;
};

class Residency::Member {
 public:
  // The rank may have no work in flight.
  ~Member();
  Member(const Member&) = delete;
  Member& operator=(const Member&) = delete;

  // Whether a launch of `blocks` TBs on each rank, of a kernel of which `resident` fit on the whole GPU, ever fits.
  bool fits(uint64_t blocks, uint64_t resident) const;
  // Whether the claims do not fit beside each other, so that it matters how soon left() is called.
  bool crowded() const;
  // Call before such a launch: makes `stream` wait for the work that it does not fit beside. InvalidUsage if it never
  // fits, or does not fit beside the work captured into graphs.
  Status admit(uint64_t blocks, uint64_t resident, cuda::Stream stream, bool captured);
  // Call after the request's last launch. `event` is recorded, and must stay so until left().
  void launched(cuda::Event event);
  // The oldest event has completed.
  void left(cuda::Event event);
  // All captured work has completed.
  void forget_captured();

 private:
  friend class Residency;
  Member(Residency& all, Claim& claim) : all_(all), claim_(claim) {}

  Residency& all_;
  Claim& claim_;
  std::deque<cuda::Event> in_flight_;
  uint64_t passed_ = 0;  // gates
};

}  // namespace theseus
