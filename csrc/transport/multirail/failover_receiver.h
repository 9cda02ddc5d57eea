// Rail failover, the receiving side: passes messages from spare connections to their ports, and returns receipts.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <vector>

#include "transport/attachment.h"
#include "transport/multirail/recv_port.h"
#include "transport/multirail/spare.h"

namespace theseus {

class FailoverReceiver {
 public:
  // Opens the port if necessary: a sender may be ahead of this rank, and does not resend what was delivered.
  using OpenPort = std::function<Result<RailRecvPort*>(int peer, int pair, int channel)>;
  FailoverReceiver(const RailContext& context, OpenPort open_port)
      : context_(context), open_port_(std::move(open_port)) {}

  // Accepts the peer's spare connections from now on. `rails`: those that lead to it.
  void add_peer(int rank, const PeerRails& rails);
  // A port of such a peer. Until claim(), it counts as opened by the peer's messages, which are limited.
  void add(RailRecvPort* port);
  void claim(RailRecvPort* port);

  Status progress(uint64_t now);
  // The next progress() reads the connections, however recently it has.
  void expect_data() { read_at_ns_ = 0; }
  // Whether a spare connection from the peer is open.
  bool receives_from(int rank) const;
  // Reports all progress to the senders, as the user is about to leave the library.
  void flush_receipts();
  void add_waits(WaitSet& waits) const;

 private:
  // Of a port whose sender needs receipts.
  struct Report {
    SpareReceiver* by = nullptr;  // the connection to send them on
    uint64_t highest = 0;         // message that came over a spare connection
    Receipt sent;
    bool owed = false;  // the sender has resent or queried since
  };
  struct Peer {
    std::vector<RailPair> rails;
    std::vector<std::unique_ptr<SpareReceiver>> spares;
    std::vector<RailRecvPort*> ports;
    std::map<const RailRecvPort*, size_t> unclaimed;  // with the number of messages that each was given
    size_t unclaimed_messages = 0;
    uint64_t expect_until_ns = 0;  // until then the peer's spare connections may still be on their way
    std::map<RailRecvPort*, Report> reports;
  };

  void accept_spares(int rank, Peer& peer);
  static void drop_superseded(Peer& peer);
  Status deliver(int rank, Peer& peer, SpareReceiver& spare, MessageSlot message);
  void send_receipts(Peer& peer, bool all);
  void update_other_rails(Peer& peer);

  const RailContext& context_;
  const OpenPort open_port_;
  std::map<int, Peer> peers_;
  uint64_t read_at_ns_ = 0;
  uint64_t arrivals_seen_ = 0;
};

}  // namespace theseus
