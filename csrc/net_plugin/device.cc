#include "net_plugin/device.h"

#include <algorithm>
#include <charconv>
#include <filesystem>
#include <sstream>
#include <tuple>

#include "base/env.h"
#include "drivers/verbs/port.h"
#include "net_plugin/abi.h"
#include "net_plugin/detours.h"

namespace theseus::nccl_net {
namespace {

constexpr int kFirstReleaseWithPciOrder = 22907;
constexpr int kFusedPlaneBit = 14;

// A path ends in "bus:device.function". A card's ports differ in the function, and its virtual functions in the device.
std::string path_of_card(std::string path) {
  const std::string_view end = settings::ib_merge_vfs() ? "00.0" : "0";
  if (path.size() > end.size() && path[path.size() - 2] == '.') path.replace(path.size() - end.size(), end.size(), end);
  return path;
}

// An entry of NCCL_IB_HCA is name:port:rail:plane, and the first that matches counts.
void read_rail_and_plane(const verbs::Port& port, Device& device) {
  const std::string list = settings::ib_hca();
  if (list.starts_with('^')) return;
  const std::string exact = list.starts_with('=') ? "=" : "";
  std::istringstream entries(list.substr(exact.size()));
  for (std::string entry; std::getline(entries, entry, ',');) {
    if (entry.empty() || !verbs::selects_port(exact + entry, port.context()->device->name, port.number())) continue;
    std::istringstream text(entry);
    std::array<std::string, 4> fields;
    for (std::string& field : fields) std::getline(text, field, ':');
    std::from_chars(fields[2].data(), fields[2].data() + fields[2].size(), device.fabric_rail);
    std::from_chars(fields[3].data(), fields[3].data() + fields[3].size(), device.plane);
    return;
  }
}

void describe_port(const verbs::Port& port, const std::deque<Device>& earlier, Device& device) {
  device.pci_path = path_of_card(port.pci_folder());
  device.port = port.number();
  for (const Device& other : earlier) {
    if (device.pci_path.empty() || other.pci_path != device.pci_path) continue;
    ++device.port;
    device.guid = other.guid;
  }
  verbs::abi::DeviceAttributes card{};
  if (verbs::library()->query_device(port.context(), &card) == 0) {
    if (card.system_guid != 0) device.guid = card.system_guid;
    if (card.max_pairs > 0) device.max_connections = card.max_pairs;
  }
  device.memory_kinds |= (verbs::Port::takes_peer_memory() ? kGpuMemory : 0) | (port.takes_dmabuf() ? kDmaBuf : 0);
  const Result<verbs::PortAddress> address = port.address();
  device.infiniband = address.ok() && !address->ethernet;
  read_rail_and_plane(port, device);
}

// By PCI address with software devices last, or else as libibverbs lists them.
void sort_as_nccl(std::vector<size_t>& rails, const std::vector<Attachment>& nics, bool by_address) {
  int count = 0;
  verbs::abi::Device** const list = verbs::library()->get_device_list(&count);
  if (list == nullptr) return;
  std::vector<std::tuple<bool, std::string, ptrdiff_t, size_t>> keys;
  for (const Attachment& nic : nics) {
    const verbs::Port& port = *verbs::port_named(nic.name);
    const std::string address = by_address ? std::filesystem::path(port.pci_folder()).filename().string() : "";
    const std::string_view name = port.context()->device->name;
    const auto is_own = [name](const verbs::abi::Device* each) { return name == each->name; };
    keys.emplace_back(address.empty(), address, std::find_if(list, list + count, is_own) - list, keys.size());
  }
  verbs::library()->free_device_list(list);
  std::ranges::sort(rails, [&keys](size_t a, size_t b) { return keys[a] < keys[b]; });
}

}  // namespace

Devices::Devices(const Peer& self, int release) {
  const std::vector<Attachment>& nics = self.rdma.usable ? self.rdma.ports : self.attachments;
  std::vector<size_t> rails;
  for (size_t rail = 0; rail < self.own_rails(); ++rail) {
    if (nics[rail].is_expected()) rails.push_back(rail);
  }
  if (self.rdma.usable && settings::nics().empty()) {
    sort_as_nccl(rails, nics, release >= kFirstReleaseWithPciOrder && settings::ib_pci_order());
  }
  for (const size_t rail : rails) {
    const Attachment& nic = nics[rail];
    Device device{{static_cast<int>(rail)}, {physical_++}, nic.name, {}, devices_.size()};
    device.memory_kinds = kHostMemory;
    if (nic.megabits > 0) device.megabits = static_cast<int>(nic.megabits);
    if (self.rdma.usable) {
      describe_port(*verbs::port_named(nic.name), devices_, device);
    } else {
      std::error_code none;
      device.pci_path = std::filesystem::canonical("/sys/class/net/" + nic.name + "/device", none);
    }
    // THESEUS_NICS may repeat a NIC, and NCCL takes devices of one name for one.
    if (&*std::ranges::find(nics, nic.name, &Attachment::name) != &nic) device.name += "#" + std::to_string(rail);
    devices_.push_back(std::move(device));
  }
}

int Devices::count() const {
  const std::lock_guard lock(mutex_);
  return static_cast<int>(devices_.size());
}

bool Devices::all_on_pci() const {
  const std::lock_guard lock(mutex_);
  return std::ranges::none_of(devices_, [](const Device& device) { return device.pci_path.empty(); });
}

Result<const Device*> Devices::at(int device) const {
  const std::lock_guard lock(mutex_);
  if (device >= 0 && device < std::ssize(devices_)) return &devices_[static_cast<size_t>(device)];
  return Status::argument("there is no device " + std::to_string(device) + ": the process has " +
                          std::to_string(devices_.size()));
}

// A bit for each plane, by the order in which the planes first appear.
int16_t Devices::fused_plane(std::span<const int> parts) const {
  std::vector<int16_t> planes{Device::kNoId};
  int bits = 1 << kFusedPlaneBit;
  for (int device = 0; device < physical_; ++device) {
    const int16_t plane = devices_[static_cast<size_t>(device)].plane;
    const ptrdiff_t place = std::ranges::find(planes, plane) - planes.begin();
    if (place == std::ssize(planes)) planes.push_back(plane);
    if (place < kFusedPlaneBit && std::ranges::count(parts, device) > 0) bits |= 1 << place;
  }
  return static_cast<int16_t>(bits);
}

Result<int> Devices::fuse(std::span<const int> parts) {
  const std::lock_guard lock(mutex_);
  const auto is_port = [&](int part) { return part >= 0 && part < physical_ && std::ranges::count(parts, part) == 1; };
  if (parts.empty() || parts.size() > kMaxPaths || !std::ranges::all_of(parts, is_port)) {
    return Status::usage("a fused device needs 1 to 8 different ports: check NCCL_NET_FORCE_MERGE");
  }
  if (parts.size() > 1 && !settings::ib_merge_nics()) return Status::usage("NCCL_IB_MERGE_NICS=0 keeps ports apart");
  Device fused = devices_[static_cast<size_t>(parts[0])];
  for (const int part : parts.subspan(1)) {
    const Device& next = devices_[static_cast<size_t>(part)];
    if (next.infiniband != fused.infiniband) {
      return Status::usage(fused.name + " and " + next.name +
                           " cannot be fused, since only one is InfiniBand: select one kind with NCCL_IB_HCA");
    }
    fused.rails.push_back(next.rails[0]);
    fused.parts.push_back(part);
    fused.name += "+" + next.name;
    fused.megabits += next.megabits;
    if (next.fabric_rail != fused.fabric_rail) fused.fabric_rail = Device::kNoId;
    fused.plane = fused_plane(parts);
  }
  devices_.push_back(std::move(fused));
  return static_cast<int>(devices_.size()) - 1;
}

void Devices::forget_fused() {
  const std::lock_guard lock(mutex_);
  devices_.resize(static_cast<size_t>(physical_));
}

}  // namespace theseus::nccl_net
