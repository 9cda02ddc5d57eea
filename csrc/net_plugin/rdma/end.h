// What both ends of a connection over RDMA do (protocol.h). NCCL's threads and the verbs service both work on an end,
// under `mutex_`, so set-up and failover go on while NCCL is elsewhere.
#pragma once

#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "base/os/inline_mutex.h"
#include "net_plugin/end.h"
#include "net_plugin/rdma/memory.h"
#include "net_plugin/rdma/protocol.h"
#include "net_plugin/rdma/staging.h"
#include "transport/verbs/service.h"

namespace theseus::nccl_net {

// The NIC's part of a lane. Its completions and its key to the table end with it.
struct LaneQueues {
  std::shared_ptr<PieceLog> log;
  std::unique_ptr<verbs::Registration> table;
  std::unique_ptr<verbs::Registration> registered_log;
  std::unique_ptr<verbs::Registration> padding;  // null on an own path
  std::shared_ptr<verbs::CompletionQueue> completions;
  std::shared_ptr<verbs::QueuePair> pair;
};

class RdmaEnd : public End, public std::enable_shared_from_this<RdmaEnd> {
 public:
  RdmaEnd(std::shared_ptr<Control> control, std::shared_ptr<Registry> registry)
      : End(std::move(control)), registry_(std::move(registry)) {}

  Status open() final;
  void close() final;
  Result<void*> register_memory(const Memory& memory) final;
  void deregister_memory(void* region) final;

 protected:
  // These are called with the mutex held, until the end has failed.
  virtual void on_open() {}
  virtual bool on_signal(Signal signal, WireReader& in) = 0;  // false: it is malformed
  virtual void on_turn(uint64_t now) = 0;                     // every 50 ms
  virtual void on_deregister(const Region& /*region*/) {}
  // Takes the last completions, destroys all lanes, and tells the other end what they have carried.
  virtual void stop_lanes() = 0;

  // Without the mutex, since it blocks.
  Result<LaneQueues> make_queues(size_t path, std::shared_ptr<PieceLog> log);
  // Runs `work` on a thread that may block, and then the function that it returns, with the mutex.
  void run_blocking(std::function<std::function<void()>()> work);

  // These need the mutex.
  void signal(Signal signal, std::string payload) { control_->send(static_cast<uint32_t>(signal), std::move(payload)); }
  void fail(const Status& why);
  // A buffer without one is registered for as long as `own` holds it.
  Result<const Region*> region_of(const Buffer& buffer, std::unique_ptr<Region>& own);
  // Begins to make `staging_`, unless it exists or has just failed.
  void want_staging();
  bool staging_works() const { return staging_ != nullptr && staging_->ready(); }
  Status staging_failure() const { return staging_ != nullptr ? staging_->failure() : staging_failure_; }
  void warn_of_staging() const;

  InlineMutex mutex_;
  Status status_;
  const std::shared_ptr<Registry> registry_;
  std::vector<RailPair> rails_;  // by path
  EndPorts ports_;
  const std::unique_ptr<Table> table_ = std::make_unique<Table>();
  std::unique_ptr<Staging> staging_;

 private:
  verbs::Service* service_ = nullptr;
  uint64_t turn_ = 0;  // its id among the turns of all ends
  std::optional<PinnedBuffer::Claim> claim_;
  uint64_t make_staging_at_ns_ = 0;  // the earliest next attempt
  Status staging_failure_;           // of the last one
};

}  // namespace theseus::nccl_net
