// The TCP backend. Connections come in through the process's listener, whose Hello names communicator and ranks.
//
// A proxy that terminates TCP acknowledges bytes that it may never pass on, and the sender then no longer has them. So
// the Hello also says how much the route's earlier connections have delivered, and a receiver that has less fails.
#pragma once

#include <map>
#include <memory>
#include <set>
#include <tuple>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "bootstrap/interfaces.h"
#include "bootstrap/process_server.h"
#include "transport/inbox.h"
#include "transport/tcp/recv_connection.h"

namespace theseus {

class TcpBackend final : public NetBackend {
 public:
  // For `rank` of a communicator of `ranks`, with one rail for each of `nics`.
  static Result<std::unique_ptr<NetBackend>> open(const CommId& communicator, int rank, int ranks,
                                                  std::vector<Nic> nics);
  // What listen() returns in a process that listens at `listener`. Ranks learn each other's listeners at the
  // rendezvous, and so need no second exchange.
  static RailAddress address_of(const Address& listener) { return listener.encode(); }
  ~TcpBackend() override;

  int rails() const override { return static_cast<int>(nics_.size()); }
  bool has_independent_connections() const override { return true; }
  bool can_reconnect() const override { return true; }
  bool outlives_process() const override { return true; }
  Result<RailAddress> listen(int rail) override;
  Result<std::string> describe_path(const Route& route) const override;
  std::unique_ptr<SendConnection> connect(const Route& route, size_t buffer_bytes, double timeout_seconds) override;
  uint64_t arrivals() const override;
  std::unique_ptr<RecvConnection> accept(int peer, int rail, int channel, size_t buffer_bytes) override;
  void wait_for_arrival(WaitSet& waits) override;
  void reset_arrival_event() override;
  void flush_arrivals() override;
  Status status() const override;

 private:
  struct Incoming {
    Socket socket;
    uint32_t delivered = 0;  // as ReadPosition::bytes
  };
  // A connection that another has followed.
  struct Predecessor {
    int peer = 0;
    int rail = 0;
    std::shared_ptr<const ReadPosition> read;
    uint32_t delivered = 0;

    int32_t missing_bytes() const { return static_cast<int32_t>(delivered - read->bytes); }
  };

  TcpBackend(ProcessServer& server, const CommId& communicator, int rank, std::vector<Nic> nics);
  // Of the rail's NIC, in the family of `remote`; invalid if it has none.
  Address local_address(int rail, const Address& remote) const;
  void warn_if_misrouted(const Route& route, const Address& local, const Address& remote);

  ProcessServer& server_;
  const CommId communicator_;
  const int rank_;
  const std::vector<Nic> nics_;
  // Shared with the listener's handler, which may outlive this object briefly.
  const std::shared_ptr<Inbox<Incoming>> inbox_;
  std::map<std::tuple<int, int, int>, std::shared_ptr<ReadPosition>> newest_;  // by peer, rail and channel
  std::vector<Predecessor> predecessors_;
  std::set<std::pair<int, NicId>> checked_routes_;  // by rail and peer NIC
};

}  // namespace theseus
