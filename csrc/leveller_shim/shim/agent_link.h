// The connection to LEVELLER's agent of this host. Never waits for it.
#pragma once

#include <cstddef>
#include <functional>
#include <string>

#include "base/frame.h"
#include "base/os/fd.h"
#include "leveller_shim/shim/frames.h"

namespace theseus::rdma {

class AgentLink {
 public:
  // False if no agent listens.
  bool connect();
  bool connected() const { return socket_.valid(); }
  int descriptor() const { return socket_.get(); }
  // Whether something waits for the agent to read.
  bool full() const { return !unsent_.empty(); }

  template <typename Payload>
  void send(FrameType type, const Payload& payload) {
    if (!connected()) return;
    unsent_ += encode_frame(static_cast<uint32_t>(type), {reinterpret_cast<const char*>(&payload), sizeof payload});
  }
  // Sends what the agent takes now. One that is gone or reads nothing is hung up on.
  void flush();
  // Passes each complete frame to `take`. Disconnects if the agent is gone or sends a malformed frame.
  void receive(const std::function<void(FrameType, const std::byte*, size_t)>& take);

 private:
  bool read();

  Fd socket_;
  std::string unsent_;
  FrameDecoder received_{4096};
};

}  // namespace theseus::rdma
