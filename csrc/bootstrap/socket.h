// TCP and Unix sockets with deadlines. All descriptors are close-on-exec and non-blocking; waiting is by poll().
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/os/fd.h"
#include "base/result.h"
#include "bootstrap/address.h"

namespace theseus {

// Fits the least MTU of IPv6. Control connections keep to it, so they work on a path that drops larger packets.
inline constexpr int kSafeSegmentBytes = 1220;

class Socket {
 public:
  Socket() = default;
  explicit Socket(Fd fd) : fd_(std::move(fd)) {}

  // TCP with TCP_NODELAY. `source`: the local address to bind to (port 0), if valid. RemoteError: refused or
  // unreachable. Timeout. SystemError: a local failure, such as a lack of descriptors. Each error names the address.
  static Result<Socket> connect(const Address& to, const Deadline& deadline, const Address& source = {});
  // The first of `to` that answers. An address gets a short lead over the next, and a new attempt every second.
  static Result<Socket> connect_any(const std::vector<Address>& to, const Deadline& deadline);
  // For connecting without waiting: call start_connect(), and connect_error() once the socket is writable. Both give
  // an errno, or 0.
  static Result<Socket> open_tcp(const Address& to);
  int start_connect(const Address& to) const;
  // Before connecting: sends from this local address. An invalid one leaves the choice to the kernel.
  Status bind_source(const Address& source) const;
  int connect_error() const;
  // TCP listener. IPv6 any-address listens for IPv4 too.
  static Result<Socket> listen(const Address& at, int backlog = 1024);
  // Abstract Unix stream sockets (no file, gone with the process); `name` without the leading zero byte.
  static Result<Socket> connect_unix(const std::string& name, const Deadline& deadline);
  static Result<Socket> listen_unix(const std::string& name);
  // Both ends of a connection inside this process.
  static Result<std::pair<Socket, Socket>> pair();

  int fd() const { return fd_.get(); }
  bool valid() const { return fd_.valid(); }
  void close() { fd_.reset(); }
  // Closes so that the peer sees a reset, not the end of the stream. Unsent data is lost.
  void reset();

  Result<Socket> accept(const Deadline& deadline) const;
  // Invalid for Unix sockets.
  Address local_address() const;
  Address remote_address() const;

  // RemoteError where the peer closed or reset; Timeout at the deadline.
  Status send_all(const void* data, size_t bytes, const Deadline& deadline) const;
  Status recv_all(void* data, size_t bytes, const Deadline& deadline) const;

  // For data connections: cubic where permitted, a second at most between tries of what is lost (from Linux 6.15 on),
  // for ten minutes, buffer sizes (0: the kernel's). Best effort.
  void set_data_options(int buffer_bytes) const;
  // Lets data connections that are made from now on stand still for `seconds`, if that is more than those ten minutes.
  static void allow_stall(double seconds);
  // At most what net.ipv4.tcp_wmem allows: operators lower that to fit their switches' queues.
  void set_send_buffer(int bytes) const;

  // One descriptor with up to 4096 bytes along, over a Unix socket.
  Status send_descriptor(int descriptor, const void* data, size_t bytes, const Deadline& deadline) const;
  // Receives exactly `bytes` bytes and the descriptor that came with the first of them. RemoteError where none came.
  Result<Fd> recv_descriptor(void* data, size_t bytes, const Deadline& deadline) const;
  // Whether the peer has closed or is gone. Data that it sent before may still be unread.
  bool ended() const;
  // Whether the process at the other end of this Unix socket runs under our effective user id.
  bool peer_is_same_user() const;

 private:
  Fd fd_;
};

}  // namespace theseus
