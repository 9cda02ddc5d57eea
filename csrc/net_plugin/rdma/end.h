// What both ends of a connection over RDMA do (protocol.h). NCCL's threads and the verbs service both work on an end,
// under `mutex_`, so set-up and failover go on while NCCL is elsewhere. spare_keys.cc has the registrations for
// detours.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "base/os/inline_mutex.h"
#include "net_plugin/end.h"
#include "net_plugin/rdma/memory.h"
#include "net_plugin/rdma/protocol.h"
#include "net_plugin/rdma/signals.h"
#include "net_plugin/rdma/staging.h"
#include "net_plugin/setup.h"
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
  virtual bool has_working_lane() const = 0;
  virtual void collect_mail() = 0;
  virtual void send_mail() = 0;
  // The spare paths that have registered it have changed.
  virtual void on_spared(const Region& /*region*/) {}
  // Destroys the lanes of all paths but the own ones.
  virtual void stop_detours() = 0;
  // Takes the last completions, destroys all lanes, and tells the other end what they have carried.
  virtual void stop_lanes() = 0;

  // Without the mutex, since it blocks.
  Result<LaneQueues> make_queues(size_t path, const std::shared_ptr<PieceLog>& log);
  // Runs `work` on a thread that may block, and then the function that it returns, with the mutex.
  void run_blocking(std::function<std::function<void()>()> work);

  // These need the mutex.
  void signal(Signal signal, std::string_view payload);
  void fail(const Status& why);
  // A buffer without one is registered for as long as `own` holds it.
  Result<const Region*> region_of(const Buffer& buffer, std::unique_ptr<Region>& own);
  // Begins to make `staging_`, unless it exists or has just failed.
  void want_staging();
  bool staging_works() const { return staging_ != nullptr && staging_->ready(); }
  Status staging_failure() const { return staging_ != nullptr ? staging_->failure() : staging_failure_; }
  void warn_of_staging() const;
  // Begins to register all regions with their spare paths, now and later.
  void want_spares();
  // No lane may use them.
  void release_spares();

  InlineMutex mutex_;
  Status status_;
  const std::shared_ptr<Registry> registry_;
  std::vector<RailPair> rails_;  // by path
  EndPorts ports_;
  const std::unique_ptr<Table> table_ = std::make_unique<Table>();
  std::unique_ptr<Staging> staging_;
  Signals signals_;
  bool wants_spares_ = false;
  Status spare_failure_;  // of the last registrations

 private:
  void turn();
  void take_segment(const std::optional<Frame>& frame);
  void take_signals();
  Result<LaneQueues> try_queues(size_t path, const std::shared_ptr<PieceLog>& log);

  // Of the process: held, before any end's mutex, while spare registrations begin or give way, and while regions end.
  static std::mutex& spares_mutex();
  // Runs `attempt` again if that lacks locked memory, and spare registrations of any end have given way.
  static void insist(const std::function<Status()>& attempt);
  Region* region_without(size_t path) const;
  Status add_spares(size_t path);
  void drop_spares();
  void forget_spares() const;

  std::map<uint32_t, Region*> regions_;  // that have spare paths, by id
  uint32_t last_region_ = 0;
  DescriptorWatch descriptors_;
  uint64_t add_spares_at_ns_ = 0;  // the earliest next attempt
  verbs::Service* service_ = nullptr;
  uint64_t turn_ = 0;  // its id among the turns of all ends
  std::optional<PinnedBuffer::Claim> claim_;
  uint64_t make_staging_at_ns_ = 0;  // the earliest next attempt
  Status staging_failure_;           // of the last one
};

}  // namespace theseus::nccl_net
