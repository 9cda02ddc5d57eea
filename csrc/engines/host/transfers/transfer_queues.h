// The running sends and receives of one batch on the host. Those with the same peer, channel and direction run in
// order, and all others independently.
#pragma once

#include <list>
#include <map>
#include <utility>

#include "engines/host/transfers/routes.h"
#include "engines/peer_transfer.h"

namespace theseus {

// The state of two things that advance side by side, neither of which has failed.
inline Advance both(Advance one, Advance other) {
  if (one == other) return one;
  return one == Advance::Done ? other : other == Advance::Done ? one : Advance::Progressed;
}

class TransferQueues {
 public:
  explicit TransferQueues(const Routes& routes) : routes_(routes) {}

  // The transfers stay valid for as long as the queues live.
  SendTransfer& add_send(const PeerTransfer& transfer);
  RecvTransfer& add_receive(const PeerTransfer& transfer);
  void add(const PeerTransfer& transfer) { transfer.sends ? void(add_send(transfer)) : void(add_receive(transfer)); }

  Advance advance();
  // After Blocked: adds what it waits for.
  void list_awaited(Awaited& awaited) const;
  const Status& status() const { return status_; }

 private:
  template <class Item>
  struct Queues {
    std::map<std::pair<int, int>, std::list<Item>> running;  // by peer and channel; none is empty
    std::list<Item> done;
  };
  template <class Item>
  Advance advance(Queues<Item>& queues);

  const Routes routes_;
  Queues<SendTransfer> sends_;
  Queues<RecvTransfer> receives_;
  Status status_;
};

}  // namespace theseus
