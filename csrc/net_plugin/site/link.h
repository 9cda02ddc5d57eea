// One end of a connection of the site's plugin, and a device's connection to itself.
#pragma once

#include <array>
#include <deque>
#include <map>

#include "net_plugin/site/plugin.h"

namespace theseus::nccl_net::site {

// The region of a Buffer is a Memory here, which a link registers when it first meets it. The first error stays in
// status(). After it, nothing is posted and nothing completes.
class Link {
 public:
  // Listens if `handle` is empty, and else connects to it. A plugin may connect over another network than the
  // device's, so with `greets` a link is ready only when a first message has crossed it.
  Link(const Access& access, const Nic& nic, std::string_view handle, bool greets);
  // Deregisters and closes. That may harm other connections unless it is idle() (lingering.h).
  ~Link();
  Link(const Link&) = delete;
  Link& operator=(const Link&) = delete;

  std::string handle() const { return {handle_.data(), handle_.size()}; }
  // Advances the set-up, and returns ready().
  bool establish();
  bool ready() const { return established_ && status_.ok(); }
  const Status& status() const { return status_; }
  bool idle() const { return open_requests_ == 0; }

  // Its failure leaves the link usable.
  Status add(const Memory* memory);
  void forget(const Memory* memory);
  // These return the plugin's request, or null.
  void* post(std::span<const Buffer> buffers);
  void* flush(std::span<const Buffer> buffers);
  // If the request is done, it becomes null.
  bool test(void*& request, int* sizes = nullptr);

 private:
  struct Columns;

  Columns columns_of(std::span<const Buffer> buffers);
  Status error(Code code, const char* call) const;
  bool check(Code code, const char* call);

  Access access_;
  const Plugin& plugin_;
  const Nic& nic_;
  const bool sends_;
  const bool greets_;
  alignas(16) std::array<char, kHandleBytes> handle_ = {};  // a plugin keeps the state of connect in it
  void* listener_ = nullptr;
  void* connection_ = nullptr;
  void* offload_ = nullptr;
  Memory greeting_;
  void* greeting_request_ = nullptr;
  int open_requests_ = 0;
  bool established_ = false;
  std::map<const void*, void*> regions_;
  Status status_;
};

// Copies between a GPU and pinned memory through the NIC that NCCL has chosen for that GPU. A CUDA call could wait for
// the kernel that waits for the data.
class Loopback {
 public:
  Loopback(const Access& access, const Nic& nic);

  void advance();
  bool ready() const { return in_->ready() && out_->ready(); }
  const Status& status() const { return in_->status().ok() ? out_->status() : in_->status(); }
  // Returns a ticket, which is not 0.
  uint64_t copy(const Buffer& to, const Buffer& from);
  bool has_copied(uint64_t ticket) const { return ticket <= copied_; }
  bool busy() const { return !copies_.empty(); }
  bool idle() const { return in_->idle() && out_->idle(); }
  Link& in() { return *in_; }
  Link& out() { return *out_; }

 private:
  struct Half {
    Buffer buffer;
    void* request = nullptr;
    bool done = false;
  };

  std::unique_ptr<Link> in_;
  std::unique_ptr<Link> out_;
  std::deque<std::array<Half, 2>> copies_;  // the receive and the send
  uint64_t copied_ = 0;
};

}  // namespace theseus::nccl_net::site
