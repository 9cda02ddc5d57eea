// The sending end. It gives a piece to a rail only when the rail has taken the one before, so each rail carries as much
// as it is able to. What is stuck in a slow or dead rail, MultiRail resends over the others.
#pragma once

#include <vector>

#include "net_plugin/connection.h"
#include "ranks/priority/running_call.h"

namespace theseus::nccl_net {

class Sender final : public Connection {
 public:
  // `traffic_class`: the communicator's, or kNoTrafficClass.
  Sender(std::shared_ptr<Control> control, int traffic_class);
  // Waits a short while for what has not been delivered, which may yet need another rail.
  ~Sender() override;

 private:
  struct Rail {
    RailSendPort* port = nullptr;
    // Whose piece the port has yet to hand over to the backend.
    Request* waiting = nullptr;
  };

  Status advance() override;
  bool needs_calls() override { return needs_calls_; }
  Status open_ports();
  Rail* free_rail();
  bool send_piece(Rail& rail, Request& request);
  void settle(Rail& rail);

  ConnectionPriority priority_;
  std::vector<Rail> ports_;
  size_t next_rail_ = 0;
  uint64_t next_message_ = 0;  // all pieces of those before are in ports
  bool needs_calls_ = false;
};

}  // namespace theseus::nccl_net
