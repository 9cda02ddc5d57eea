// Opens the TCP connection of a route without blocking: connects, retries with backoff, and sends the hello.
#pragma once

#include "base/result.h"
#include "bootstrap/address.h"
#include "bootstrap/process_server.h"
#include "bootstrap/socket.h"
#include "transport/backend.h"

namespace theseus {

// Whether `error`, an errno, is the network's or the peer's fault: it may pass, and another rail may not share it.
bool is_path_error(int error);

class TcpConnector {
 public:
  // `local`: of our NIC, with port 0; invalid: any. `timeout_seconds`: for all attempts. `buffer_bytes`: of the socket,
  // each way.
  TcpConnector(const Route& route, const Address& local, const Address& remote, const Hello& hello,
               double timeout_seconds, int buffer_bytes);

  // Before the first step; 0: no limit.
  void limit_segments(int bytes) { segment_bytes_ = bytes; }
  // One step. True once the socket is connected and the hello is sent. RemoteError if the peer cannot be reached in
  // time, SystemError if this machine is at fault; both name the route.
  Result<bool> advance();
  void wait_for_progress(WaitSet& waits) const;
  Socket take_socket() { return std::move(socket_); }

 private:
  Status begin();
  Status retry(int error);
  Status send_hello();

  const Route& route_;
  Address local_;
  Address remote_;
  Hello hello_;
  size_t hello_sent_ = 0;
  Socket socket_;
  bool connected_ = false;
  int buffer_bytes_;
  int segment_bytes_ = 0;
  uint64_t give_up_ns_;
  uint64_t retry_at_ns_ = 0;  // of the next attempt, also if the present one gets no answer
  uint64_t backoff_ns_;
};

}  // namespace theseus
