#include "profiler/nic_counters.h"

#include <algorithm>
#include <cctype>
#include <fstream>

namespace theseus::profiler {
namespace {

namespace fs = std::filesystem;

std::vector<fs::path> entries_of(const fs::path& folder) {
  std::vector<fs::path> entries;
  std::error_code error;
  for (fs::directory_iterator entry(folder, error), end; !error && entry != end; entry.increment(error))
    entries.push_back(entry->path());
  std::ranges::sort(entries);
  return entries;
}

// Empty if there is no such file.
fs::path real_path(const fs::path& path) {
  std::error_code error;
  return fs::canonical(path, error);
}

fs::path counter_of_interface(const fs::path& sysfs, const std::string& name) {
  return sysfs / "class/net" / name / "statistics/tx_bytes";
}

CountedNic counted_port(const fs::path& sysfs, const fs::path& device, const fs::path& port) {
  CountedNic nic;
  nic.name = device.filename().string() + (port.filename() == "1" ? "" : ":" + port.filename().string());
  nic.rdma = true;
  nic.place = real_path(device / "device");
  std::ifstream(port / "gid_attrs/ndevs/0") >> nic.interface;
  if (const auto own = entries_of(device / "device/net"); nic.interface.empty() && own.size() == 1)
    nic.interface = own.front().filename();
  // InfiniBand's standard counter is in words. EFA has its own, and Soft-RoCE sends through its interface.
  nic.counter = real_path(port / "counters/port_xmit_data");
  if (!nic.counter.empty()) nic.unit = 4;
  if (nic.counter.empty()) nic.counter = real_path(port / "hw_counters/tx_bytes");
  if (nic.counter.empty()) nic.counter = counter_of_interface(sysfs, nic.interface);
  return nic;
}

}  // namespace

uint64_t CountedNic::sent() const {
  uint64_t count = 0;
  std::ifstream(counter) >> count;
  return count * unit;
}

std::vector<CountedNic> counted_nics(const fs::path& sysfs) {
  std::vector<CountedNic> nics;
  for (const fs::path& device : entries_of(sysfs / "class/infiniband")) {
    for (const fs::path& port : entries_of(device / "ports")) nics.push_back(counted_port(sysfs, device, port));
  }
  for (const fs::path& folder : entries_of(sysfs / "class/net")) {
    const std::string name = folder.filename();
    if (std::ranges::count(nics, name, &CountedNic::interface) > 0) continue;
    nics.push_back({name, name, false, real_path(folder / "device"), counter_of_interface(sysfs, name)});
  }
  return nics;
}

size_t nearness(const CountedNic& nic, const fs::path& sysfs, const std::string& pci_address) {
  if (pci_address.empty()) return 0;
  std::string lower = pci_address;
  std::ranges::transform(lower, lower.begin(), [](unsigned char letter) { return std::tolower(letter); });
  const fs::path other = real_path(sysfs / "bus/pci/devices" / lower);
  const auto parted = std::mismatch(nic.place.begin(), nic.place.end(), other.begin(), other.end());
  return static_cast<size_t>(std::distance(nic.place.begin(), parted.first));
}

}  // namespace theseus::profiler
