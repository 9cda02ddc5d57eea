// The signals between the two ends of a connection (protocol.h), as a stream of bytes in each direction. Pure.
//
// The control session carries all of them. While it is silent, the lanes carry what is unconfirmed too, as *mail*,
// since NCCL's queue pairs need no other network. So the same bytes may come twice.
#pragma once

#include <optional>
#include <string>

#include "base/frame.h"
#include "net_plugin/rdma/protocol.h"

namespace theseus::nccl_net {

class Signals {
 public:
  // Returns the segment for the control session.
  std::string add(Signal signal, std::string_view payload);
  // A segment of the other end. False: it is malformed.
  bool take(std::string_view segment);
  // A segment that only confirms, once much has come.
  std::optional<std::string> confirmation();
  // The next signal that has come whole.
  std::optional<Frame> next();

  // Empties `mail`, which a NIC may be writing.
  void take_mail(Mail& mail);
  // Whether to send mail now: an answer, or else only if the session is silent.
  bool needs_mail(bool session_is_silent);
  void write_mail(Mail& mail) const;

 private:
  std::string segment(size_t from, size_t most) const;

  std::string unconfirmed_;
  uint64_t confirmed_ = 0;  // the bytes before those
  std::string unread_;
  uint64_t received_ = 0;
  uint64_t told_ = 0;  // of those, over the session
  bool owes_answer_ = false;
};

}  // namespace theseus::nccl_net
