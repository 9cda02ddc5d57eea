// GPU memory that the ranks of a host share: for every peer and channel a rank has a block in its device's memory,
// which kernels of both may write. The executor defines the contents.
//
// Inside a process a peer uses the pointer itself. Between processes it asks the owner's ProcessServer for an IPC
// handle; the watch thread replies, so that no rank waits for a peer's own thread. The blocks of channel 0 are one
// allocation made at open(); those of other channels are made when either end first asks.
//
// A block lives as long as either end holds it: inside the process by a reference count, between processes by the
// connection of the request. The importer closes that after unmapping, as does the kernel when a process exits. Once
// the owner's P2pLinks have ended, it frees the memory at its next check (cuda::DeferredFreeList), without waiting.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "drivers/cuda/api.h"
#include "net/control/departures.h"
#include "net/socket.h"

namespace theseus {

struct P2pPeer {
  Id128 process;
  std::string host_name;
  std::string unix_name;  // of its ProcessServer
  bool local = false;     // on this host
};

class P2pLinks {
 public:
  // `peers` by rank, this rank's own too. `block_bytes`: equal on all ranks. From here on peers may ask for blocks.
  static Result<std::unique_ptr<P2pLinks>> open(const CommId& communicator, int rank, cuda::Driver& driver, int device,
                                                std::vector<P2pPeer> peers, size_t block_bytes,
                                                std::shared_ptr<Departures> departures);
  ~P2pLinks();
  P2pLinks(const P2pLinks&) = delete;
  P2pLinks& operator=(const P2pLinks&) = delete;

  // This rank's block for `peer`, zero when it is new. InternalError: a peer on another host.
  Result<void*> own_block(int peer, int channel);
  // The block that `peer` has for this rank, as this rank's device sees it. Of a peer that has left, a stand-in here:
  // kernels that take what the peer sent before still need a place to count that.
  Result<void*> peer_block(int peer, int channel);

  // Whether `peer` is on this host: the others have no blocks here.
  bool is_local(int peer) const { return peers_[static_cast<size_t>(peer)].local; }
  size_t block_bytes() const { return block_bytes_; }
  // Of blocks that lie here.
  size_t bytes() const;

 private:
  class Inbox;
  using Channel = std::pair<int, int>;  // peer, channel
  struct Import {
    void* base;
    std::shared_ptr<Socket> owner;  // its closing signals that the mapping is gone
  };

  P2pLinks(const CommId& communicator, int rank, cuda::Driver& driver, int device, std::vector<P2pPeer> peers,
           size_t block_bytes);
  Status check(int peer) const;
  bool has_left(int peer, double timeout_seconds) const;
  Status await_answer(int peer, const Socket& socket, const Deadline& deadline) const;
  Result<void*> take_inside(int peer, int channel);
  Result<void*> take_between(int peer, int channel);

  CommId communicator_;
  int rank_;
  cuda::Driver& driver_;
  int device_;
  std::vector<P2pPeer> peers_;
  size_t block_bytes_;
  std::shared_ptr<Departures> departures_;
  std::shared_ptr<Inbox> inbox_;
  std::map<Channel, void*> known_;                       // of peers
  std::map<int, std::shared_ptr<Inbox>> held_;           // of peers in this process
  std::map<std::pair<int, uint64_t>, Import> imported_;  // by peer and number of the allocation
};

}  // namespace theseus
