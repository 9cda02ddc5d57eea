// listen, connect and accept, up to an open control connection. Nothing here waits for another process.
#pragma once

#include <deque>
#include <memory>
#include <mutex>

#include "net_plugin/control.h"

namespace theseus::nccl_net {

// A connection that lacks a descriptor would only wait, so who waits for one asks this.
class DescriptorWatch {
 public:
  // An error that names the limit, once the process has been unable to open a socket for a while. Cheap.
  Status check();

 private:
  Deadline next_ = Deadline::after(0);
  bool has_lacked_ = false;
};

class Listener {
 public:
  // Fills in the kHandleBytes of `handle`. `rails`: as for Control.
  Listener(const Process& process, const std::vector<int>& rails, void* handle);
  ~Listener();
  Listener(const Listener&) = delete;
  Listener& operator=(const Listener&) = delete;

  // The oldest connection whose ends know each other, or null.
  Result<std::shared_ptr<Control>> accept();

 private:
  struct Arrived {
    std::mutex mutex;
    std::deque<std::shared_ptr<Control>> controls;  // not accepted yet
  };

  const Process& process_;
  const Id128 id_ = random_id();
  DescriptorWatch descriptors_;
  const std::shared_ptr<Arrived> arrived_ = std::make_shared<Arrived>();
};

// Whether a Listener for a wrapped connection has written it.
bool is_wrappers_handle(const void* handle);

// Null until the ends know each other; the caller repeats it with the same handle. From any thread.
Result<std::shared_ptr<Control>> connect_to(const Process& process, const std::vector<int>& rails, const void* handle);

}  // namespace theseus::nccl_net
