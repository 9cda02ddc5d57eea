// Gets TCP through a path that drops large packets without an ICMP message (an MTU black hole).
//
// There a connection opens and delivers its hello, and then nothing more, so its sender replaces it. After two such
// connections between the same addresses, the next ones try the MTU of Ethernet, and then the least of IPv6. The
// process keeps the size that works. The kernel's own search (tcp_mtu_probing) is off by default, and only root can
// turn it on.
#pragma once

#include <string>

#include "bootstrap/address.h"

namespace theseus {

// One connection's part in that search.
class PathMtu {
 public:
  PathMtu(const Address& local, const Address& remote);

  // For TCP_MAXSEG; 0: no limit.
  int segment_bytes() const;
  // Whether it has a limit that has yet to prove itself.
  bool is_on_trial() const { return segment_bytes() > 0 && !is_proven_; }
  // Full segments have been acknowledged.
  void on_delivery();
  // None has ever been, while they were sent for `own_mtu`, and the connection is given up.
  void on_black_hole(int own_mtu) const;
  // The same for a connection that is kept.
  void warn_of_black_hole(int own_mtu) const;

 private:
  std::string path_;  // "10.0.1.2 to 10.0.2.2"
  int header_bytes_;
  int step_ = 0;
  bool is_proven_ = false;
};

}  // namespace theseus
