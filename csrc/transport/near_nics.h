// The RDMA ports that are nearest to a rank's GPU. If every rank of a communicator has some, these are its own NICs and
// the others its backups, so that plans keep to GPUDirect. Pure.
#pragma once

#include <span>
#include <vector>

#include "drivers/verbs/selection.h"
#include "transport/peer.h"

namespace theseus {

// Sets Attachment::near. `distances`: by port. None is near beyond `limit`, or if all would be.
void mark_near_ports(std::span<Attachment> ports, std::span<const verbs::PciDistance> distances,
                     verbs::PciDistance limit);

// The peers as if each had listed its near ports first, and had the others as backups.
class NearNicsFirst {
 public:
  // `peers` outlive this object. They stay as they are unless it `applies`, and all have near ports.
  NearNicsFirst(std::span<const Peer> peers, bool applies);

  std::span<const Peer> peers() const { return reordered_.empty() ? given_ : reordered_; }
  // The rank's own number for a rail of peers().
  int given_rail(int rank, int rail) const;
  // So many of each rank's first rails are fit for plans; the others are down or slow.
  size_t usable_rails() const { return usable_rails_; }

 private:
  size_t usable_rails_ = SIZE_MAX;
  std::span<const Peer> given_;
  std::vector<Peer> reordered_;
  std::vector<std::vector<int>> orders_;  // by rank
};

}  // namespace theseus
