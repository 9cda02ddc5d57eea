// The memory that a rank's GPU shares with the other GPUs of its host: numbered regions (link_region.h) for each peer.
//
// connect() makes and maps region 0 of every pair, and finds out whether the two GPUs reach each other. Further regions
// are made when either end first wants them. A rank makes its own before it asks for the peer's, and launches only
// then, so a late rank never needs the driver of one whose kernel already waits for it. An early rank does need the
// late one's, which a helper thread there calls for it.
//
// Inside a process a peer uses the pointer itself. Other processes ask the owner's ProcessServer.
#pragma once

#include <cstddef>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "bootstrap/control/departures.h"
#include "drivers/cuda/api.h"
#include "transport/gpu/link_region.h"

namespace theseus {

// Whether a rank on this GPU can be on one host with others. It cannot if its settings leave it only the network.
bool shares_gpu_memory(cuda::Driver& driver, int device);

struct P2pPeer {
  Id128 process;
  std::string host_name;
  std::string unix_name;    // of its ProcessServer
  bool local = false;       // on this host
  bool allows_p2p = true;   // THESEUS_P2P
  bool allows_host = true;  // THESEUS_SHM
};

class P2pLinks {
 public:
  // Equal on all ranks.
  struct Sizes {
    RegionSize first;
    RegionSize further;
  };
  // Collective: every rank's text, by rank.
  using Exchange = std::function<Result<std::vector<std::string>>(const std::string&)>;

  // `peers` by rank, this rank's own too.
  static Result<std::unique_ptr<P2pLinks>> open(const CommId& communicator, int rank, cuda::Driver& driver, int device,
                                                std::vector<P2pPeer> peers, const Sizes& sizes,
                                                std::shared_ptr<Departures> departures);
  ~P2pLinks();
  P2pLinks(const P2pLinks&) = delete;
  P2pLinks& operator=(const P2pLinks&) = delete;

  // Both are collective among all ranks of the communicator. disconnect() frees all regions, so no kernel may use them.
  Status connect(const Exchange& exchange);
  Status disconnect(const Exchange& exchange);
  // For an orderly end: unmaps the peers' regions, and gives the peers a moment to unmap this rank's. Ranks mostly end
  // together, and a region that is still mapped would stay until the process next frees something.
  void leave();

  // As this rank's GPU sees them. A peer that has left gets a stand-in here for a region that was not mapped: kernels
  // that take what the peer sent before still need a place to count that.
  struct Pair {
    uint8_t* own;
    uint8_t* theirs;
  };
  Result<Pair> regions(int peer, int index);

  // The other ranks of this host, which alone have regions here.
  std::vector<int> local_peers() const;
  bool is_local(int peer) const { return peers_[static_cast<size_t>(peer)].local; }
  // These two from any thread.
  RegionKind kind(int peer) const;
  size_t device_bytes() const;

 private:
  class Inbox;
  using Key = std::pair<int, int>;  // peer, index
  struct Mapped {
    void* address = nullptr;
    std::shared_ptr<void> holder;  // a Region or an ImportedRegion
  };

  P2pLinks(const CommId& communicator, int rank, cuda::Driver& driver, int device, std::vector<P2pPeer> peers,
           std::shared_ptr<Departures> departures);
  bool allows(int peer, RegionKind kind) const;
  // Tries region 0 of `kind` with the peers of `failures`, and leaves those there with whom either end failed. Returns
  // whether any pair of the communicator is left.
  Result<bool> connect_by(RegionKind kind, std::map<int, Status>& failures, const Exchange& exchange);
  Result<void*> map(const Key& key);
  Result<Mapped> take_inside(const Key& key) const;
  Result<Mapped> take_between(const Key& key) const;
  bool has_left(int peer, double timeout_seconds) const;
  Status await_answer(int peer, const Socket& socket, const Deadline& deadline) const;

  CommId communicator_;
  int rank_;
  cuda::Driver& driver_;
  int device_;
  std::vector<P2pPeer> peers_;
  std::shared_ptr<Departures> departures_;
  std::shared_ptr<Inbox> inbox_;
  std::map<Key, Mapped> mapped_;  // the peers' regions
};

}  // namespace theseus
