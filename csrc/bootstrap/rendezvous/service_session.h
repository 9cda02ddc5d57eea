// A joining rank's frame session with the rendezvous service, for a thread that waits for the answers.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/frame.h"
#include "base/result.h"
#include "bootstrap/process_server.h"

namespace theseus {

class ServiceSession {
 public:
  // `socket` has sent `hello`. `addresses`: where the service listens. `random`: that of the rank's request.
  ServiceSession(ProcessServer& server, const Hello& hello, Socket socket, const std::vector<Address>& addresses,
                 const Id128& key, const Id128& random, size_t max_frame_bytes);
  ~ServiceSession();
  ServiceSession(const ServiceSession&) = delete;
  ServiceSession& operator=(const ServiceSession&) = delete;

  void send(uint32_t type, std::string payload);
  // RemoteError if the service has ended. Its silence ends nothing before the deadline: its process may be paused.
  Result<Frame> receive(const Deadline& deadline);
  // Whether the service has accepted the join.
  bool is_admitted() const;

 private:
  struct Shared;

  EventLoop& loop_;
  const std::shared_ptr<Shared> shared_;
};

}  // namespace theseus
