// Carries agreement messages between the ranks of one host through their shared segment, without a system call or
// another thread.
//
// A message wakes no rank: a rank polls when its requests reach an event. A rank that waits for one that makes no
// requests wakes it over a socket (AgreementLinks), and that rank's watch thread then polls.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "transport/port_source.h"

namespace theseus {

class Mailboxes {
 public:
  // Opens a mailbox to and from each of `peers`, which are all on this host. Fails if address space runs out.
  static Result<Mailboxes> open(PortSource& ports, const std::vector<int>& peers);

  const std::vector<int>& peers() const { return peers_; }
  bool has(int peer) const;
  // InternalError: 64 messages are unread, or this one is longer than a slot. An agreement causes neither.
  Status send(int to, std::string_view bytes);
  // A peer's oldest message, or null. It is valid until drop(), which must follow.
  const Message* peek(int from);
  void drop(int from);

 private:
  struct Pair {
    SendPort* send = nullptr;
    RecvPort* recv = nullptr;
  };
  size_t index_of(int peer) const;

  std::vector<int> peers_;
  std::vector<Pair> pairs_;  // in the order of peers_
};

}  // namespace theseus
