// One end of one of NCCL's connections, over RDMA (rdma/), TCP (tcp/) or the site's plugin (site/).
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

#include "net_plugin/control.h"

namespace theseus::nccl_net {

// test() reports sizes as an int.
inline constexpr size_t kMaxMessageBytes = INT32_MAX;
// The most buffers of one receive. TCP and RDMA need the same number, since each end of NCCL decides by its own whether
// ranks share a connection.
inline constexpr uint32_t kMaxGrouped = 8;

class End;

struct Request {
  End* end = nullptr;
};

struct Memory {
  void* data = nullptr;
  size_t bytes = 0;
  bool on_gpu = false;
  int dmabuf = -1;
  uint64_t dmabuf_offset = 0;  // of the page that `data` is in
};

struct Buffer {
  void* data;
  size_t bytes;
  int tag;                // a send goes to the first buffer of a grouped receive that has its tag
  void* region;           // from register_memory(), or null
  void* event = nullptr;  // of NCCL's profiler
};

// Thread-safe. A failure is final, and concerns the requests that are not done.
class End {
 public:
  explicit End(std::shared_ptr<Control> control) : control_(std::move(control)) {}
  virtual ~End() = default;
  End(const End&) = delete;
  End& operator=(const End&) = delete;

  // Once, before all else.
  virtual Status open() = 0;
  // Once, after all else. No buffer is accessed afterwards.
  virtual void close() = 0;
  virtual Result<void*> register_memory(const Memory& memory) = 0;
  virtual void deregister_memory(void* region) = 0;
  // A send of one buffer, or a receive. Null: call again.
  virtual Result<Request*> post(std::span<const Buffer> buffers) = 0;
  // Done when the GPU sees what was received into `buffers`. Null: it does.
  virtual Result<Request*> flush(std::span<const Buffer> /*buffers*/) { return nullptr; }
  // True frees the request. `sizes` may be null, and else gets the bytes of each message.
  virtual Result<bool> test(Request& request, int* sizes) = 0;

 protected:
  // Names the other end.
  Status failure(const Status& why) const {
    const Peer& other = control_->other();
    return {why.code(), std::string("the connection ") + (control_->rank() == kSender ? "to " : "from ") +
                            other.host_name + " (pid " + std::to_string(other.pid) + ") has failed: " + why.message()};
  }
  static Status does_not_fit(size_t bytes, size_t capacity) {
    return Status::usage("a message of " + std::to_string(bytes) + " bytes does not fit its receive of " +
                         std::to_string(capacity) +
                         " bytes; check that all ranks make the same calls, with the same NCCL_PROTO and NCCL_ALGO");
  }
  static Status malformed() { return Status::internal("a malformed message has come; run one release on all ranks"); }
  static Status sender_has_left() {
    return Status::remote("the sender has closed it or has ended, before a message was received");
  }
  static Status receiver_has_left() {
    return Status::remote("the receiver has closed it or has ended, before a message was sent");
  }

  const std::shared_ptr<Control> control_;
};

}  // namespace theseus::nccl_net
