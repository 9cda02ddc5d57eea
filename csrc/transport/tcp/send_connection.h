// The sending end of a TCP connection: messages go out as a byte stream, and receipts come back.
#pragma once

#include <optional>

#include "bootstrap/socket.h"
#include "transport/backend.h"
#include "transport/connector.h"
#include "transport/tcp/path_mtu.h"
#include "transport/tcp/traffic_class.h"

namespace theseus {

class TcpSendConnection final : public SendConnection {
 public:
  TcpSendConnection(const Route& route, TcpConnector connector, PathMtu mtu)
      : route_(route), connector_(std::move(connector)), mtu_(std::move(mtu)) {
    connector_.limit_segments(mtu_.segment_bytes());
  }

  Result<bool> establish() override;
  Result<Moved> send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit) override;
  void detach() override {}  // the kernel has copied what it took
  bool try_detach() override { return true; }
  Result<std::optional<Receipt>> next_receipt() override;
  void shut_down() override;
  void abort() override;
  void wait_for_room(WaitSet& waits) const override;
  void wait_for_receipt(WaitSet& waits) const override { waits.readable(socket_.fd()); }

  std::optional<uint64_t> undelivered_bytes() override;
  bool stalled_by_receiver() override;
  Status status() override;
  bool has_ended() override;
  double silent_seconds() override;
  double delivery_rate() override;

  void limit_undelivered(size_t bytes) override;
  void limit_unsent(size_t bytes) override;
  void set_mark(Mark mark) override { traffic_class_.set(mark); }

 private:
  Status failure(int error) const;
  void fit_retry_interval(bool stalled);

  const Route& route_;
  TcpConnector connector_;
  PathMtu mtu_;
  Socket socket_;  // valid once the connection is open
  TrafficClass traffic_class_;
  Receipt receipt_;
  size_t receipt_bytes_ = 0;  // of receipt_ that have arrived
  uint64_t small_bytes_ = 0;  // sent before the first large write
  bool has_sent_large_ = false;
  bool is_shut_down_ = false;
  bool backs_off_ = false;  // as far as TCP does by default
};

}  // namespace theseus
