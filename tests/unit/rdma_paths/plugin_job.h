// NCCL's proxy threads on two hosts, as the plugin's RdmaSender and RdmaReceiver see them.
#pragma once

#include <deque>
#include <list>

#include "net_plugin/end.h"
#include "unit/rdma_paths/nccl_buffers.h"
#include "unit/rdma_paths/world.h"

namespace theseus::nccl_net {
class Registry;
}

namespace theseus::simulated {

// The plugin's state of each host's process, which a run begins anew.
void start_processes(World& world, bool over_tcp);
const nccl_net::Process& process_of(int host);

class PluginJob final : public Job {
 public:
  // Arrays have the sender first.
  struct Shape {
    int source = 0;  // host
    std::array<int, 2> rails = {};
    std::array<bool, 2> on_gpu = {};
    bool ll128 = false;  // else receives into a GPU are flushed
    size_t depth = 8;    // receives in flight
    size_t group = 1;    // buffers of a receive
  };
  struct Side {
    std::shared_ptr<nccl_net::End> end;  // null once it is closed
    void* region = nullptr;
    std::vector<NcclBuffer*> buffers;
    std::deque<nccl_net::Request*> requests;
    size_t posted = 0, done = 0;  // messages
    size_t received = 0;          // the requests up to here are flushes, or null
    bool closes_when_done = false;
    Status failure;
  };
  struct Connection {
    Shape shape;
    uint64_t first_label = 0;
    std::array<Side, 2> sides = {};
    std::vector<uint32_t> sizes = {};  // of its messages
  };

  explicit PluginJob(World& world);
  ~PluginJob() override;

  void connect(const Shape& shape);
  // On every connection, what a link carries in `seconds`. `mixed`: many messages are shorter than `bytes`.
  void queue(double seconds, uint32_t bytes, bool mixed = false);
  // NCCL deregisters first, also when it aborts.
  static void close(Side& side);
  bool poll(int host) override;
  bool is_idle() const override;

  NcclBuffers memory;
  std::list<Connection> connections;
  bool may_fail = false;

 private:
  static Status send(Connection& connection);
  static Status post_receives(Connection& connection);
  static Status receive(Connection& connection);

  World& world_;
  std::array<std::array<std::shared_ptr<nccl_net::Registry>, 2>, 2> registries_;  // by host and side
};

}  // namespace theseus::simulated
