// The devices that NCCL sees. They are those that its own transports would show, because its rings follow from them,
// and with the rings the order in which it adds numbers.
#pragma once

#include <deque>
#include <mutex>
#include <span>
#include <string>
#include <vector>

#include "transport/peer.h"

namespace theseus::nccl_net {

struct Device {
  static constexpr int16_t kNoId = -1;

  std::vector<int> rails;  // of the process; several if it is fused
  std::vector<int> parts;  // the same NICs, as numbers of devices
  std::string name;
  std::string pci_path;  // empty for a software device
  uint64_t guid = 0;     // equal for the ports of one card
  int port = 0;
  int megabits = 10'000;
  int memory_kinds = 0;
  int max_connections = 65536;
  bool infiniband = false;
  int16_t fabric_rail = kNoId;  // this and the next: from NCCL_IB_HCA
  int16_t plane = kNoId;
};

// Thread-safe.
class Devices {
 public:
  // `release`: NCCL's, such as 23007.
  Devices(const Peer& self, int release);

  int count() const;
  // NCCL would take software devices for the ports of one card, fuse them, and then find no path to the result.
  bool all_on_pci() const;
  Result<const Device*> at(int device) const;
  // Adds a device that consists of these, and returns its number.
  Result<int> fuse(std::span<const int> parts);
  // After NCCL has unloaded the plugin, it takes every device for a port, and fuses them anew.
  void forget_fused();

 private:
  int16_t fused_plane(std::span<const int> parts) const;

  mutable std::mutex mutex_;
  std::deque<Device> devices_;
  int physical_ = 0;  // these come first
};

}  // namespace theseus::nccl_net
