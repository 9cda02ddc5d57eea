// Hands out the ports of a communicator's connections.
#pragma once

#include "base/result.h"
#include "transport/port.h"

namespace theseus {

// Ports live as long as the source.
class PortSource {
 public:
  virtual ~PortSource() = default;
  virtual Result<SendPort*> send_port(int peer, int rail, int channel) = 0;
  virtual Result<RecvPort*> recv_port(int peer, int rail, int channel) = 0;
};

}  // namespace theseus
