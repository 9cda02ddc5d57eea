// Runs rail programs (select/balance/rail_program.h) on two further communicators of the real NCCL: that of this rank's
// host, and that of its rail. A background thread creates and connects them when they are first wanted.
#pragma once

#include <atomic>
#include <memory>
#include <mutex>
#include <optional>
#include <thread>
#include <vector>

#include "engines/nccl/real_comm.h"
#include "hot_swap/bulletin.h"
#include "select/balance/rail_program.h"

namespace theseus {

class NcclRails {
 public:
  // Starts the thread, which is collective. `place`: of the whole communicator. `driver` and `bulletin` outlive this.
  NcclRails(cuda::Driver& driver, const Topology& topology, RealComm::Place place, Bulletin& bulletin);
  // Aborts the communicators that were not destroyed.
  ~NcclRails();
  NcclRails(const NcclRails&) = delete;
  NcclRails& operator=(const NcclRails&) = delete;

  // --- From any thread.
  // How this rank's preparation has ended; nothing until then.
  std::optional<Status> outcome() const;
  Status async_error() const;
  void begin_abort();
  // The communicators, once a program has run: that is at the same call on all ranks.
  std::vector<RealComm*> in_use() const;

  // --- Under the communicator's lock, after all ranks have prepared.
  // Queues a collective for which has_rail_program() holds, outside any group and any capture. `check`: see settle().
  Status run(const nccl::Call& call, const ResolvedOp& op, const RailShares& shares,
             const std::function<Status()>& check);

  // --- From one thread at a time. Waits for the preparation, which the other ranks need, and for the queued programs.
  Status wait();

 private:
  Status supervise();
  Status prepare(const Deadline& deadline);
  Status join(std::unique_ptr<RealComm>& comm, const std::vector<int>& members, uint32_t key, const Deadline& deadline);
  Status allocate();
  Status warm_up();
  Status run_program(const nccl::Call& call, const ResolvedOp& op, const RailShares& shares,
                     const std::function<Status()>& check);
  Status order(cuda::Stream first, cuda::Stream second, cuda::Event event);

  cuda::Driver& driver_;
  Bulletin& bulletin_;
  const std::vector<std::vector<int>> hosts_;
  const RealComm::Place place_;

  // The thread sets these before `outcome_`.
  size_t chunk_bytes_ = 0;
  void* scratch_ = nullptr;  // for two chunks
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
