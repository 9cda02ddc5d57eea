// The kernel's counts of the bytes that NICs have sent, for all processes and whatever the transport.
#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <vector>

namespace theseus::profiler {

struct CountedNic {
  std::string name;       // of an RDMA port ("mlx5_0", "mlx5_0:2"), or else of an interface
  std::string interface;  // empty: the port has none
  bool rdma = false;
  std::filesystem::path place;  // in the tree of devices; empty: unknown
  std::filesystem::path counter;
  uint64_t unit = 1;  // bytes

  // 0 if the counter cannot be read.
  uint64_t sent() const;
};

// The RDMA ports, and the interfaces that belong to none. `sysfs`: where that is mounted.
std::vector<CountedNic> counted_nics(const std::filesystem::path& sysfs);

// How near a NIC is to the device with this PCI address: the number of bridges above both. 0 if either is unknown.
size_t nearness(const CountedNic& nic, const std::filesystem::path& sysfs, const std::string& pci_address);

}  // namespace theseus::profiler
