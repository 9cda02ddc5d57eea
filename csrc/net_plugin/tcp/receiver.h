// The receiving end over TCP. Each rail's pieces come in the order of their messages, so a piece whose receive is not
// posted yet holds up nothing that is.
#pragma once

#include <vector>

#include "net_plugin/tcp/connection.h"

namespace theseus::nccl_net {

class TcpReceiver final : public TcpEnd {
 public:
  using TcpEnd::TcpEnd;

 private:
  Status advance() override;
  Result<bool> drain(RecvPort& port);
  Status place(const PieceHeader& header, const uint8_t* data, size_t bytes);

  std::vector<RecvPort*> ports_;
  uint64_t completed_ = 0;  // requests
};

}  // namespace theseus::nccl_net
