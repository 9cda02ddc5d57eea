// Memory that all processes of one user on a (virtual) host share, without a file that could be left behind.
//
// It lies in a memfd. One process owns an abstract Unix socket, named after user, host and purpose, and hands the
// descriptor to the others, which notice its death by the connection they keep; one of them then takes the name over
// with the page they all have.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>

#include "base/clock.h"
#include "base/result.h"

namespace theseus {

class HostPage {
 public:
  struct Kind {
    const char* name;  // of the socket, with user and host behind it
    const char* what;  // for messages: "the page of virtual NICs"
    size_t bytes;
    uint64_t magic;  // the page's first eight bytes; changes with its layout
  };
  // On a page that is all zero but for its magic.
  using Begin = std::function<void(void* page)>;
  // Two pages exist for a moment where a process came between an owner's death and the takeover: `to` stays.
  using Merge = std::function<void(const void* from, void* to)>;

  // `host`: host_identity(). SystemError where the page cannot be had.
  static Result<std::unique_ptr<HostPage>> open(const Kind& kind, const std::string& host, Begin begin, Merge merge);
  ~HostPage();

  // Valid as long as this object, though a later call may return another one.
  void* memory() const { return memory_->load(std::memory_order_acquire); }
  // True in the process that hands out the page.
  bool is_owner() const;

  // From outside: calls `visit` with the page of a host that runs here. RemoteError where there is none.
  static Status visit(const Kind& kind, const std::string& host, const Deadline& deadline,
                      const std::function<void(void* page)>& visit);

 private:
  struct Share;
  explicit HostPage(std::shared_ptr<Share> share);

  std::shared_ptr<Share> share_;
  std::atomic<void*>* memory_;  // in *share_
};

}  // namespace theseus
