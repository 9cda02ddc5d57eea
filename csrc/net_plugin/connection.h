// One end of one of NCCL's connections: its requests, and a MultiRail of its own with a port on each rail.
//
// Messages are numbered in the order of their requests, and travel in pieces that name their place. So a piece may take
// any rail. Pieces are copied at both ends, and a late or repeated one never touches NCCL's buffers.
#pragma once

#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "net_plugin/control.h"

namespace theseus::nccl_net {

// test() reports sizes as an int.
inline constexpr size_t kMaxMessageBytes = INT32_MAX;

// Before the bytes of each piece. An empty message has one empty piece.
struct PieceHeader {
  uint64_t message = 0;
  uint32_t message_bytes = 0;
  uint32_t offset = 0;
};
inline constexpr size_t kPieceBytes = 64 << 10;

class Connection;

struct Request {
  Connection* connection = nullptr;
  uint64_t message = 0;
  uint8_t* data = nullptr;
  size_t bytes = 0;  // of a receive: its capacity until it is done
  size_t moved = 0;
  bool done = false;
};

// Thread-safe. A failure is final, and concerns the requests that are not done.
class Connection {
 public:
  explicit Connection(std::shared_ptr<Control> control) : control_(std::move(control)) {}
  virtual ~Connection();
  Connection(const Connection&) = delete;
  Connection& operator=(const Connection&) = delete;

  // Once, before all else. The rails connect at the first request, because NCCL opens connections that it never uses.
  Status open();
  // Null if there are too many requests now.
  Result<Request*> post(void* data, size_t bytes);
  // The size of the message once the request is done, which frees it.
  Result<std::optional<size_t>> test(Request& request);

 protected:
  // Moves what can move, and marks requests as done.
  virtual Status advance() = 0;
  // Whether the connection needs further calls, although all its requests are done.
  virtual bool needs_calls() { return false; }

  const std::shared_ptr<Control> control_;
  Peer other_;
  int rails_ = 0;                         // without backups
  std::unique_ptr<MultiRail> network_;    // null after a failure
  std::map<uint64_t, Request> requests_;  // by message
  uint64_t posted_ = 0;

 private:
  void progress();

  std::mutex mutex_;
  Status status_;
};

}  // namespace theseus::nccl_net
