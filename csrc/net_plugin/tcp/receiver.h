// The receiving end over TCP. Each port's pieces come in the order of their messages, so a piece whose receive is not
// posted yet holds up nothing that is.
#pragma once

#include <map>
#include <vector>

#include "net_plugin/tcp/connection.h"

namespace theseus::nccl_net {

class TcpReceiver final : public TcpEnd {
 public:
  using TcpEnd::TcpEnd;

 private:
  struct Channel {
    std::vector<RecvPort*> ports;
    std::map<uint64_t, Transfer*> unfinished;  // by message
    uint64_t posted = 0;
    uint64_t detours_end_ns = 0;  // 0: the own path has not ended, or a piece has just come
  };

  void add(int channel, Transfer& transfer) override;
  Status advance() override;
  Status open_ports(int number, Channel& channel);
  Result<bool> find_first_channel();
  Result<bool> drain_all(Channel& channel);
  Result<bool> drain(Channel& channel, RecvPort& port);
  static Status place(Channel& channel, const PieceHeader& header, const uint8_t* data, size_t bytes);

  Channel opening_;  // the ports of the first channel, until a piece has named it
  std::map<int, Channel> channels_;
};

}  // namespace theseus::nccl_net
