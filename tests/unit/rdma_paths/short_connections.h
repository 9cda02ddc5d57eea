// NCCL's use of many short connections, from listen to close, over TCP or RDMA. Every byte is checked.
#pragma once

#include <deque>
#include <functional>
#include <list>
#include <optional>

#include "net_plugin/abi.h"
#include "net_plugin/end.h"
#include "net_plugin/rdma/memory.h"
#include "net_plugin/setup.h"
#include "unit/rdma_paths/world.h"

namespace theseus::simulated {

class ShortConnections final : public Job {
 public:
  // What NCCL registers for an end. Messages use only its beginning.
  static constexpr size_t kRegisteredBytes = 8 << 20;
  enum class Event { Connects, Opens, Sends, HasSent, Closes };

  struct Side {
    uint64_t begins_at = 0;  // to connect or accept
    uint64_t posts_at = 0;
    std::shared_ptr<nccl_net::End> end;
    void* region = nullptr;
    std::string memory;  // all messages, one after the other
    std::deque<nccl_net::Request*> requests;
    size_t posted = 0, done = 0;
    bool is_over = false;
    Status failure;
  };
  struct Connection {
    int source = 0;  // host
    int rail = 0;
    int tags = 1;  // which its messages take in turn
    std::vector<size_t> sizes;
    bool closes = true;              // each end when it is done
    std::array<Side, 2> sides = {};  // the sender first
    std::unique_ptr<nccl_net::Listener> listener = nullptr;
    std::array<char, nccl_net::kHandleBytes> handle = {};

    bool has_done(int side) const { return sides[side].done == sizes.size(); }
  };

  ShortConnections(World& world, bool over_tcp);
  ~ShortConnections() override;

  // It listens from now on.
  Connection& add(int source, int rail, std::vector<size_t> sizes);
  // All ends of a host, as NCCL does when it aborts.
  void close_all(int host);
  bool poll(int host) override;
  bool is_idle() const override;

  std::list<Connection> connections;
  std::function<void(Event)> on_event = [](Event) {};

 private:
  Status open(Connection& connection, int side);
  Status move(Connection& connection, int side);
  void close(Connection& connection, int side);

  World& world_;
  std::array<std::shared_ptr<nccl_net::Registry>, 2> registries_;  // by side
};

}  // namespace theseus::simulated
