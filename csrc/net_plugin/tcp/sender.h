// The sending end over TCP. Detours divides each message, by what the peer's kernel acknowledges. What is stuck in a
// slow or dead rail, MultiRail resends over the others.
//
// A process may end as soon as its sends are done. So a piece counts as sent only where NCCL's would be, in the socket
// of the own path after the receiver's host has accepted that, or else when it is acknowledged.
#pragma once

#include <deque>
#include <map>
#include <memory>
#include <vector>

#include "net_plugin/detours.h"
#include "net_plugin/tcp/connection.h"
#include "ranks/priority/running_call.h"

namespace theseus::nccl_net {

class TcpSender final : public TcpEnd {
 public:
  // `traffic_class`: the communicator's, or kNoTrafficClass.
  TcpSender(std::shared_ptr<Control> control, int traffic_class)
      : TcpEnd(std::move(control)), priority_(traffic_class) {}

  // Waits for what has not been delivered, which may yet need another rail, until shortly after the last send.
  void close() override;

 private:
  // What a path has yet to take of a message.
  struct Part {
    Transfer* transfer;
    size_t offset;
    size_t bytes;
  };
  struct Committed {
    Transfer* transfer;
    size_t bytes;
    uint64_t sequence;  // in its port
  };
  struct Path {
    RailSendPort* port = nullptr;  // null until it is wanted
    std::deque<Part> parts;
    std::deque<Committed> unsent;
    uint64_t generation = 0;     // of the port's connection
    uint64_t handed_before = 0;  // bytes that may have gone to earlier ones
    size_t last_piece_bytes = 0;
    // At the last measurement.
    uint64_t acknowledged = 0;
    uint64_t stalled_ns = 0;
    uint64_t measured_at_ns = 0;
    uint64_t moved_at_ns = 0;
  };
  struct Channel {
    Detours detours;
    std::vector<Path> paths;
    std::deque<Transfer*> undivided = {};
    int id = 0;
    uint64_t posted = 0;
    uint64_t measure_at_ns = 0;
    bool is_measuring = false;  // something is on its way, whose delivery should be timed

    PathSet usable() const;
    void review(uint64_t now);
    void measure(size_t index, uint64_t now);
    bool is_worth_timing(size_t index, uint64_t now) const;
    void begin_to_measure(size_t index, uint64_t now);
    void send_padding();
    void divide(Transfer& transfer);
    Result<bool> send_piece(Path& path) const;
    void settle(size_t index, bool receiver_has_left);
    Status send();
  };

  Status on_open() override;
  void add(int channel, Transfer& transfer) override;
  Status advance() override;
  bool needs_calls() override { return needs_calls_; }
  Result<RailSendPort*> open_port(size_t path, int number);
  Status open_ports(int number, Channel& channel);
  bool has_unsettled_port() const;

  ConnectionPriority priority_;
  std::map<int, Channel> channels_;
  bool needs_calls_ = false;
  uint64_t called_at_ns_ = 0;  // last, for a send
};

}  // namespace theseus::nccl_net
