#include "engines/host/transfers/transfer_queues.h"

namespace theseus {

SendTransfer& TransferQueues::add_send(const PeerTransfer& transfer) {
  return sends_.running[{transfer.peer, transfer.channel}].emplace_back(
      routes_.send(transfer.peer, transfer.channel, transfer.data, transfer.bytes, transfer.tag));
}

RecvTransfer& TransferQueues::add_receive(const PeerTransfer& transfer) {
  return receives_.running[{transfer.peer, transfer.channel}].emplace_back(
      routes_.receive(transfer.peer, transfer.channel, transfer.data, transfer.bytes, transfer.tag));
}

template <class Item>
Advance TransferQueues::advance(Queues<Item>& queues) {
  bool progressed = false;
  for (auto entry = queues.running.begin(); entry != queues.running.end();) {
    std::list<Item>& queue = entry->second;
    const Advance state = queue.front().advance();
    if (state == Advance::Failed) {
      status_ = queue.front().status();
      return state;
    }
    progressed |= state != Advance::Blocked;
    if (state != Advance::Done) {
      ++entry;
      continue;
    }
    queues.done.splice(queues.done.end(), queue, queue.begin());
    if (queue.empty()) entry = queues.running.erase(entry);
  }
  return queues.running.empty() ? Advance::Done : progressed ? Advance::Progressed : Advance::Blocked;
}

Advance TransferQueues::advance() {
  const Advance sends = advance(sends_);
  if (sends == Advance::Failed) return sends;
  const Advance receives = advance(receives_);
  return receives == Advance::Failed ? receives : both(sends, receives);
}

void TransferQueues::list_awaited(Awaited& awaited) const {
  for (const auto& [key, queue] : sends_.running) queue.front().list_awaited(awaited);
  for (const auto& [key, queue] : receives_.running) queue.front().list_awaited(awaited);
}

}  // namespace theseus
