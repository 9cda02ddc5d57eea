// On a GPU, a plan runs on known data in scratch buffers before it gets the job's: once for each type, reduction and
// size class. Such a proof is launched ahead of one of the job's calls, on its stream, and no thread waits for it.
//
// Where something else can run the calls meanwhile, the ranks agree twice: that all have the memory, and that all got
// the right result. Otherwise a wrong result fails the communicator before the call's own kernel begins.
//
// Used under the communicator's lock, at the same calls on all ranks.
#pragma once

#include <array>
#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "engines/plans/known_data.h"
#include "engines/plans/plan_store.h"
#include "engines/plans/preparation.h"
#include "ranks/calls/call.h"

namespace theseus {

struct Proof {
  static constexpr size_t kMostBytes = 16 << 20;  // of a buffer; longer calls are proved at this length
  enum class Outcome : uint8_t { Open, Right, Wrong };

  KnownData data;
  std::string plan;                   // its label
  std::array<bool, 2> in_place = {};  // it runs twice, since ranks may place their buffers differently at each call
  bool is_fatal = false;              // the job's call follows on the same plan
  std::atomic<Outcome> outcome{Outcome::Open};

  std::string describe_error(size_t element) const;
};

struct DueProof {
  std::shared_ptr<Proof> proof;
  const KnownPlan* plan = nullptr;
  ResourceTree::Lease lease;
};

class PlanProofs {
 public:
  // Allocates what the plan needs for this call, and scratch buffers of so many bytes.
  using Allocate =
      std::function<Result<ResourceTree::Lease>(const CollectiveCall&, const ResolvedOp&, const KnownPlan&, size_t)>;
  PlanProofs(const Team& team, Allocate allocate) : team_(team), allocate_(std::move(allocate)) {}

  // Whether the plan may run the call. With `may_launch`, it takes the step of the proof that is due.
  Admission admit(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan, bool may_launch);
  bool is_proved(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan) const {
    return proved_.contains(key_of(call, op, plan));
  }
  // For a plan that will run the call in any case.
  Status prove_now(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan);
  // To be launched ahead of the call.
  std::vector<DueProof> take_due() { return std::exchange(due_, {}); }

  // Plans are verified, so a wrong result shows a defect of the kernels or the transport, which all plans share. After
  // one, no plan is admitted.
  bool has_banned() const { return has_banned_; }

  // At any time. Returns whether there is a new outcome to offer.
  bool poll();
  // These two are as in Preparation.
  void offer(TrialTimes& times) const;
  void follow(const TrialTimes& agreed);
  // Drops the proofs that are not launched yet, with their memory. They begin again when they are needed.
  void release();
  // The same, when the context changes, for those that no call has asked for during several contexts.
  void expire();

 private:
  // The plan, the type, the reduction, the size class, and whether chunks end inside a vector.
  using Key = std::tuple<uint64_t, DataType, RedOp, int, bool>;
  struct Attempt {
    Preparation step;
    DueProof prepared = {};
    std::shared_ptr<Proof> launched = nullptr;  // set: `step` is the second
    int idle_contexts = 0;
  };
  Key key_of(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan) const;
  Result<DueProof> prepare(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan);

  const Team& team_;
  const Allocate allocate_;
  std::map<Key, Attempt> attempts_;
  std::set<Key> proved_;
  std::vector<DueProof> due_;
  uint64_t rounds_ = uint64_t{1} << 62;  // above all of the tuner's
  bool is_offered_ = true;
  bool has_banned_ = false;
};

}  // namespace theseus
