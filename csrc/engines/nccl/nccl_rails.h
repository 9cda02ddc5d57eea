// Runs rail programs (select/balance/rail_program.h) on two further communicators of the real NCCL: that of this rank's
// host, and that of its rail. A background thread creates them when they are first wanted. They are non-blocking,
// because only such ones may be aborted when another rank has failed.
#pragma once

#include <atomic>
#include <memory>
#include <mutex>
#include <optional>
#include <thread>
#include <vector>

#include "engines/nccl/real_comm.h"
#include "hot_swap/bulletin.h"
#include "ranks/team.h"
#include "select/balance/rail_program.h"

namespace theseus {

class NcclRails {
 public:
  // Starts the thread, which is collective. `place`: of the whole communicator. The references outlive this.
  NcclRails(cuda::Driver& driver, const Team& team, RealComm::Place place, Bulletin& bulletin);
  // Aborts the communicators that were not destroyed.
  ~NcclRails();
  NcclRails(const NcclRails&) = delete;
  NcclRails& operator=(const NcclRails&) = delete;

  // --- From any thread.
  // How the creation has ended on this rank; nothing until then.
  std::optional<Status> outcome() const;
  Status async_error() const;
  void begin_abort();
  // The communicators, once a program has run: that is at the same call on all ranks.
  std::vector<RealComm*> in_use() const;
  size_t scratch_bytes() const { return scratch_bytes_; }

  // --- Under the communicator's lock, each after the step before has succeeded on all ranks.
  // Collective, at the same place among the program's calls on all ranks. Waits for the others.
  Status connect();
  // Queues a collective for which has_rail_program() holds, outside any group and any capture. `check`: see settle().
  Status run(const nccl::Call& call, const ResolvedOp& op, const RailShares& shares,
             const std::function<Status()>& check);
  // After a step has failed on some rank.
  void release();

  // --- From one thread at a time. Waits for the creation, which the other ranks need, and for the queued programs.
  Status wait();

 private:
  Status supervise();
  Status create(const Deadline& deadline);
  Status join(std::unique_ptr<RealComm>& comm, const std::vector<int>& members, uint32_t key, const Deadline& deadline);
  Status allocate();
  Status warm_up(const std::function<Status()>& check);
  Status give_up(Status why);
  Status run_program(const nccl::Call& call, const ResolvedOp& op, const RailShares& shares,
                     const std::function<Status()>& check);
  Status order(cuda::Stream first, cuda::Stream second, cuda::Event event);

  cuda::Driver& driver_;
  Bulletin& bulletin_;
  const Team& team_;
  const std::vector<std::vector<int>> hosts_;
  const RealComm::Place place_;

  // The thread sets these before `outcome_`.
  size_t chunk_bytes_ = 0;
  void* scratch_ = nullptr;  // for two chunks
  std::atomic<size_t> scratch_bytes_{0};
  cuda::Stream rail_stream_ = nullptr;
  cuda::Event gathered_ = nullptr;  // a chunk is ready for its rail
  cuda::Event crossed_ = nullptr;   // it is back
  cuda::Event done_ = nullptr;      // the last program

  mutable std::mutex mutex_;  // guards the three below until there is an outcome
  std::unique_ptr<RealComm> host_;
  std::unique_ptr<RealComm> rail_;
  std::optional<Status> outcome_;
  std::atomic<bool> cancelled_{false};
  std::atomic<bool> used_{false};
  std::thread thread_;
};

}  // namespace theseus
