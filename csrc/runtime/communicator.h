// The communicator, as the C API (nccl_api) and the Python bindings use it.
//
// A Communicator is one rank's endpoint. Ranks are processes, or threads of one process. On host memory a call returns
// when its result is there; on a GPU (THESEUS_DEVICE) it returns when it is queued on the caller's stream. A call
// inside a group runs at the outermost group_end(). The communicator serialises its calls, from whichever thread they
// come.
//
// docs/reference/rank-endings.md says what the end of a rank means for the others. A call that waits can be interrupted
// (base/os/interrupt.h), which fails the communicator on this rank.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "base/work.h"
#include "engines/plans/plan_info.h"
#include "hot_swap/context_state.h"
#include "observe/tte.h"
#include "priority/coflow.h"
#include "ranks/calls/call.h"
#include "ranks/comm_config.h"

namespace theseus {

class RealComm;

class Communicator {
 public:
  struct Impl;  // csrc/runtime only
  static Result<UniqueId> create_unique_id();
  // The same, but never the one of NCCL_COMM_ID. `gloo_names`: the interfaces of GLOO_SOCKET_IFNAME, if they apply.
  static Result<UniqueId> create_fresh_unique_id(const std::string& gloo_names = {});

  // Joins the communicator `id` as `rank` of `ranks`. A blocking call returns a ready communicator or an error. Inside
  // a group, or non-blocking, it returns at once; the communicator is ready when in_progress() is false and
  // async_error() is ok. The caller owns the handle until destroy() or abort().
  static Result<Communicator*> init(const UniqueId& id, int ranks, int rank, const CommConfig& config);
  // Makes all `ranks` ranks of a communicator for one thread (ncclCommInitAll).
  // `devices`: the GPU of each rank, where buffers are on GPUs; empty: 0, 1, 2, ... It replaces that of `config`.
  static Result<std::vector<Communicator*>> init_all(int ranks, const std::vector<int>& devices = {},
                                                     const CommConfig& config = {});
  // Whether `handle` is a communicator that has not been destroyed or aborted.
  static bool is_live(const void* handle);

  // Collective. A rank with a negative color takes part and gets null. Ranks are ordered by key, then by parent rank.
  Result<Communicator*> split(int color, int key, const CommConfig* config);
  // The ranks that are not `excluded` make a communicator of their own. With `abort`, this one's outstanding work is
  // abandoned first, and it may have failed.
  Result<Communicator*> shrink(const std::vector<int>& excluded, const CommConfig* config, bool abort);
  // An id with which new ranks call init() to join a grow(). InvalidUsage while the last one is unused.
  Result<UniqueId> create_grow_id();
  // Collective: this communicator's ranks keep their numbers in a new one of `ranks`. Any of them may pass the `id`; if
  // none does, the id that one of them made with create_grow_id() is used.
  Result<Communicator*> grow(int ranks, const UniqueId* id, const CommConfig* config);

  Status finalize();                                  // flushes outstanding work; later calls are InvalidUsage
  static Status destroy(Communicator* communicator);  // finalizes if necessary, then frees
  static Status abort(Communicator* communicator);    // frees without waiting for peers
  Status revoke();                                    // outstanding and later calls fail; split and shrink work
  // Makes kernels that wait for peers return. For the time before abort(), which may have to wait for other things.
  void abort_kernels();
  // Collective on GPUs; inside a group they run at its end. suspend() waits for queued calls and frees most of the
  // communicator's GPU memory. Calls fail until resume(), after which graphs that were captured before are valid again.
  // `done` gets the outcome, on any thread.
  Status suspend(std::function<void(const Status&)> done = nullptr);
  Status resume(std::function<void(const Status&)> done = nullptr);
  // Lets the other GPUs of the host read a buffer from mem_alloc() in place. Not collective, and only a matter of
  // speed. If it returns true, deregister_buffer() must be called before the buffer is freed.
  bool register_buffer(const void* data, size_t bytes);
  void deregister_buffer(const void* data);
  // The GPU memory that the communicator holds now.
  DeviceBytes device_bytes() const;
  // From any thread: outstanding and later calls of this rank fail with `why`. Ranks that wait for this one learn that
  // it has stopped, and `how` ("ran into its timeout").
  void stop(const Status& why, const std::string& how);

  int rank() const { return rank_; }
  int ranks() const { return ranks_; }
  // Once ready: the same on all ranks and unique to the communicator.
  const CommId& id() const;
  // Whether it takes buffers on a real GPU. False until ready.
  bool on_gpu() const;
  // The real or emulated GPU that it works on; -1: it has none, or under THESEUS_DEVICE=auto none yet.
  int gpu() const;
  // Whether each call goes where its buffers are (runtime/routing.h).
  bool follows_buffers() const;
  bool blocking() const { return config_.blocking; }
  const CommConfig& config() const { return config_; }

  bool in_progress() const;  // the join or a call is outstanding (non-blocking)
  Status failure() const;    // ok, or why every call of this communicator fails
  // failure(); else InProgress while non-blocking calls are outstanding; else RemoteError if a rank has ended
  // abnormally. The first poll after a call that returned before its end reports only on that call.
  Status async_error() const;

  // These check their arguments. Inside a group they then add the call to it; otherwise they run the call, or on a
  // non-blocking communicator queue it and return InProgress. all_to_all_v() and barrier() cannot be grouped.
  Status submit(const CollectiveCall& call);
  Status all_to_all_v(const AllToAllVCall& call);
  Status send(const void* data, size_t count, DataType type, int peer, void* stream = nullptr);
  Status recv(void* data, size_t count, DataType type, int peer, void* stream = nullptr);
  Status barrier();

  // The same on the progress thread, in order of submission. Buffers must stay valid until the work is done.
  std::shared_ptr<Work> submit_async(const CollectiveCall& call);
  std::shared_ptr<Work> all_to_all_v_async(const AllToAllVCall& call);
  std::shared_ptr<Work> send_async(const void* data, size_t count, DataType type, int peer);
  std::shared_ptr<Work> recv_async(void* data, size_t count, DataType type, int peer);
  std::shared_ptr<Work> barrier_async();

  // For the functions that only the real NCCL has. The first is collective: it joins NCCL for those that have not. The
  // ranks of a communicator that one thread drives must come in one call. Sets `unavailable` if a rank has no NCCL or
  // another version of it.
  static Status join_real_nccl(const std::vector<Communicator*>& communicators, bool& unavailable);
  // Null until it has joined.
  RealComm* real_nccl() const;
  // Runs `use` after the queued calls, with this rank's GPU as the thread's. There must be a real_nccl().
  Status with_real_nccl(const std::function<Status()>& use);
  // Waits until a non-blocking NCCL has done what it was asked.
  Status settle_real_nccl();

  // Collective: every rank passes the same plan file (schedule/plan.h), and all accept it or all refuse it for the same
  // reason. InvalidArgument: the files differ, or the plan is malformed, incorrect, or for another number of ranks.
  // Plans stay until the communicator ends.
  Result<LoadedPlan> load_plan(const std::string& file);

  // Collective, over the control plane: every rank's blob (at most 1 MiB), by rank.
  Result<std::vector<std::string>> exchange(const std::string& blob);

  // `scalar`: this rank's factor, one element of `type`. The handle is valid for this communicator and type. With
  // `pointed`, kernels on a GPU read the scalar when they run; on the host it is always read now.
  Result<int> create_premulsum(DataType type, const void* scalar, bool pointed = false);
  Status destroy_op(int op);

  // Sets the coflow type of requests whose own tag has none (ranks/priority/coflow.h); None unsets it.
  Status bind_coflow(CoflowType type);

  // Seconds after which a call fails with Timeout; <= 0: never. The default is THESEUS_TIMEOUT.
  void set_timeout(double seconds);

  // Records the time to execution of the next `capacity` collectives outside groups; 0: stops recording.
  void record_tte(size_t capacity);
  std::vector<TteSample> take_tte();
  // Nothing where schedules do not change on this communicator (THESEUS_ADAPT, or one rank).
  std::optional<ContextState> context_state() const;
  Explanation explain(Collective collective, size_t count, DataType type, int root) const;
  // One line per rank for `theseus info`: host, process, transport, rails.
  std::vector<std::string> describe_peers() const;

  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;

 private:
  Communicator(int ranks, int rank, CommConfig config);
  ~Communicator();

  Communicator* new_child(int ranks, int rank, const CommConfig* config) const;
  // Runs `join` now, at the end of the group, or on the progress thread. If it fails now, the handle is deleted.
  Result<Communicator*> start_join(std::function<Status(Impl&)> join, const Communicator* parent = nullptr);

  int rank_ = 0;
  int ranks_ = 1;
  CommConfig config_;
  std::unique_ptr<Impl> impl_;
};

// Groups are per thread and nest. The outermost end runs all calls of the group and returns the first error.
void group_start();
Status group_end();
int group_depth();
// Whether the real NCCL could run all calls of the open group. If so, the next ends the group with NCCL's estimate of
// their time, in place of running them. `info` is an ncclSimInfo_t.
bool group_can_simulate();
Status group_simulate_end(void* info);
// Whether the real NCCL takes all communicators of the open group's calls for blocking ones.
bool group_is_blocking();
// Records that a call inside this thread's group was refused. group_end() then runs nothing, and returns the first
// error.
Status group_error(Status status);

// Page-aligned memory that peers on the same host can map, which saves a copy; or, unless `host_memory`, memory of
// the calling thread's GPU where it works with one. Only mem_free() frees it.
Result<void*> mem_alloc(size_t bytes, bool host_memory = false);
Status mem_free(void* pointer);

}  // namespace theseus
