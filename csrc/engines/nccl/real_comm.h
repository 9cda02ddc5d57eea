// The real NCCL's communicator that belongs to one of this library's.
#pragma once

#include <atomic>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <thread>
#include <variant>
#include <vector>

#include "base/clock.h"
#include "drivers/cuda/api.h"
#include "drivers/nccl/calls.h"
#include "drivers/nccl/pat_guard.h"
#include "engines/nccl/nccl_activity.h"
#include "ranks/calls/reduce_ops.h"

namespace theseus {

struct Peer;

// By rank, the number of its host, in the order of the hosts' first ranks. As NCCL, it also tells hosts apart by name.
std::vector<int> host_numbers(const std::vector<Peer>& peers);
// Whether two of the ranks are on one host.
bool share_a_host(const std::vector<Peer>& peers);

class RealComm {
 public:
  // Rank 0 makes it, and all ranks pass it to join().
  static Result<std::string> create_id();
  struct Network {
    std::string name;           // for the config's netName; empty: the program's
    bool is_ours = false;       // the net plugin, which can give each call its priority
    std::string with_gin = {};  // NCCL's own network, if only that has GIN (nccl::NetSurvey::hides_gin)
  };
  struct Place {
    int ranks = 1;
    int rank = 0;
    int device = -1;                     // -1: the program has chosen no GPU
    std::shared_ptr<const void> config;  // the caller's ncclConfig_t; may be null
    bool blocking = true;
    bool shares_host = false;  // see share_a_host()
    Network network = {};
  };
  // Collective. NCCL cannot be interrupted, so at the deadline it is left behind on a thread of its own.
  static Result<std::unique_ptr<RealComm>> join(const std::string& id, Place place, const Deadline& deadline);
  struct Split {
    int color;
    int key;
  };
  struct Shrink {
    std::vector<int> excluded;
  };
  using Members = std::variant<Split, Shrink>;
  // Collective, without excluded ranks. NCCL derives the child, which shares this one's connections (splitShare,
  // shrinkShare). Null for a negative color. Before NCCL 2.27, a shrink is an error.
  Result<std::unique_ptr<RealComm>> derive(Members members, Place child, const Deadline& deadline);
  // A derived communicator needs this before its first call: the hosts of its ranks are known only later.
  void choose_pat_guard(bool shares_host);
  // Whether derive() can be called.
  bool can_split();
  // Waits for an abort that has begun, or aborts unless destroy() was called.
  ~RealComm();
  RealComm(const RealComm&) = delete;
  RealComm& operator=(const RealComm&) = delete;

  // --- Under the communicator's lock.
  // Groups are per thread, and may hold calls of several communicators. Call settle() on each of them afterwards.
  static Status group_start();
  static Status group_end();
  static Status group_simulate_end(void* info);
  static bool records_launches();
  // Runs `work` with this communicator's GPU as the thread's. NCCL's device API needs that. Other functions restore the
  // thread's device after their work, which for a thread without a context creates one on GPU 0.
  Status in_context(const std::function<Status()>& work) const;
  // `op` replaces call.op. A collective that this version of NCCL lacks becomes sends and receives.
  Status submit(const nccl::Call& call, const ResolvedOp& op);
  // Waits until a non-blocking communicator has queued its calls on their streams. As with NCCL, a blocking
  // communicator's earlier failure is not theirs. An error of `check` ends the wait.
  Status settle(const std::function<Status()>& check = {});
  // Submits the calls as a group of their own, if there are any, and settles.
  using Submission = std::pair<nccl::Call, ResolvedOp>;
  Status submit_group(std::span<const Submission> calls, const std::function<Status()>& check);
  // For a communicator whose CUDA engine does not see NCCL's kernels. activity() is null until then.
  void show_activity(cuda::Driver& driver, bool always) {
    activity_ = std::make_unique<NcclActivity>(driver, place_.device, always);
  }
  NcclActivity* activity() const { return activity_.get(); }
  // The device API and one-sided transfers then run on a second communicator of the same ranks, whose network is
  // Network::with_gin. It is made at their first use, and ends with this one.
  void add_gin(std::unique_ptr<RealComm> second);
  // Collective. These do nothing before NCCL 2.29.
  Status suspend();
  Status resume();
  // Both wait for the queued calls.
  Status finalize();
  Status destroy();

  // --- From any thread.
  Status async_error();  // InProgress while a non-blocking one has calls outstanding
  // Makes NCCL's kernels exit. Returns at once: they may be queued behind kernels that another abort must end.
  void begin_abort();
  // ncclCommMemStats; 0 where NCCL does not tell.
  uint64_t memory_statistic(int which);
  const Place& place() const { return place_; }
  // The ncclComm_t; null once it has ended.
  void* handle();
  // The one for the device API and one-sided transfers.
  void* device_handle();
  // Whether these need add_gin() first.
  bool lacks_gin() const { return !place_.network.with_gin.empty() && gin_ == nullptr; }

 private:
  RealComm(Place place, void* handle) : place_(std::move(place)), handle_(handle) {}
  // Ok, InProgress, or the error.
  Status state();
  Status await(const std::function<Status()>& check);
  Status await_creation(const Deadline& deadline);
  Status check_family() const;
  template <class... Arguments>
  Status call_if_known(const char* function, Arguments... arguments);
  Status submit_as_transfers(void* comm, const nccl::Call& call) const;
  bool may_be_captured(void* stream) const;

  const Place place_;
  nccl::PatGuard pat_guard_ = nccl::PatGuard::None;
  std::unique_ptr<NcclActivity> activity_;
  std::deque<void*> children_;  // the handles that NCCL has derived
  // Communicators that share connections also share NCCL's abort flag, which makes all their kernels end early.
  std::shared_ptr<std::atomic<bool>> family_aborted_ = std::make_shared<std::atomic<bool>>(false);
  std::unique_ptr<RealComm> owned_gin_;
  std::atomic<RealComm*> gin_{nullptr};
  std::mutex mutex_;  // guards the two below
  void* handle_;
  std::thread aborting_;
};

}  // namespace theseus
