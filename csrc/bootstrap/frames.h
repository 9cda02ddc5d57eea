// Frames (base/frame.h) over a stream socket. Control messages only.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <string_view>

#include "base/clock.h"
#include "base/frame.h"
#include "base/result.h"
#include "bootstrap/event_loop.h"
#include "bootstrap/socket.h"

namespace theseus {

// Blocking, for the client's side.
Status send_frame(const Socket& socket, uint32_t type, std::string_view payload, const Deadline& deadline);
// RemoteError also for a frame of more than `max_bytes`.
Result<Frame> recv_frame(const Socket& socket, size_t max_bytes, const Deadline& deadline);

// The same on an event loop. Every function, and every callback, runs on the loop's thread.
class FrameConnection : public std::enable_shared_from_this<FrameConnection> {
 public:
  struct Callbacks {
    std::function<void(Frame)> on_frame;
    // The peer closed, reset, or broke the protocol; not called after close(). No callback follows.
    std::function<void(const std::string& why)> on_close;
    // Optional: bytes have arrived, which may be part of a frame only.
    std::function<void()> on_bytes = nullptr;
  };

  // The peer is closed down when it sends a frame of more than `max_bytes`, or lets `max_queued` bytes pile up.
  static std::shared_ptr<FrameConnection> open(EventLoop& loop, Socket socket, size_t max_bytes, size_t max_queued,
                                               Callbacks callbacks);

  void send(uint32_t type, std::string_view payload);
  void close();
  // As Socket::reset().
  void reset();
  // Whether the socket has yet to take some of what was sent.
  bool has_backlog() const { return !outbound_.empty(); }
  bool is_open() const { return socket_.valid(); }
  // For on_close: the connection ended at the peer's side, and was not closed here for breaking the protocol.
  bool ended_by_peer() const { return ended_by_peer_; }
  // For on_close: it ended with an error, which the network can cause, and not with the end of the peer's stream.
  bool was_reset() const { return was_reset_; }
  const std::string& peer() const { return peer_; }
  Address remote_address() const { return socket_.remote_address(); }
  int fd() const { return socket_.fd(); }

 private:
  FrameConnection(EventLoop& loop, Socket socket, size_t max_bytes, size_t max_queued, Callbacks callbacks);
  void ready(uint32_t events);
  void read_some();
  void deliver();
  void flush();
  void wait_to_write(bool wanted);
  void fail(const std::string& why);

  EventLoop& loop_;
  Socket socket_;
  std::string peer_;
  size_t max_queued_;
  std::shared_ptr<Callbacks> callbacks_;  // null after close
  FrameDecoder inbound_;
  std::string outbound_;
  size_t sent_ = 0;  // of outbound_
  bool waits_to_write_ = false;
  bool ended_by_peer_ = false;
  bool was_reset_ = false;
};

}  // namespace theseus
