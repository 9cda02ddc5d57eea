#include "drivers/verbs/port.h"

#include <fcntl.h>
#include <sys/resource.h>

#include <algorithm>
#include <cctype>
#include <cerrno>
#include <filesystem>
#include <fstream>
#include <span>
#include <sstream>

#include "base/env.h"
#include "base/log.h"
#include "base/notice.h"
#include "base/os/per_process.h"
#include "drivers/verbs/topology_file.h"

namespace theseus::verbs {
namespace {

namespace fs = std::filesystem;

std::string first_line(const std::string& path) {
  std::string line;
  std::getline(std::ifstream(path), line);
  return line;
}

// Empty for a software device.
std::string pci_path(const std::string& sysfs_folder) {
  std::error_code none;
  return fs::canonical(sysfs_folder + "/device", none);
}

PciPlace pci_place(const std::string& path) {
  PciPlace place{path};
  std::ifstream(path + "/numa_node") >> place.numa_node;
  return place;
}

std::map<std::string, PciPlace> read_topology_file() {
  constexpr size_t kMostBytes = 4 << 20;
  const std::string given = settings::topo_file();
  const std::string name = given.empty() ? "/var/run/nvidia-topologyd/virtualTopology.xml" : given;  // as in NCCL
  std::ifstream file(name);
  if (!file && given.empty()) return {};
  std::string text(kMostBytes + 1, '\0');
  text.resize(static_cast<size_t>(file.read(text.data(), std::ssize(text)).gcount()));
  Result<std::map<std::string, PciPlace>> places = text.empty() ? Status::argument("it is empty or cannot be read")
                                                   : text.size() > kMostBytes
                                                       ? Status::argument("it has more than 4 MiB")
                                                       : pci_places_in(text);
  if (places.ok()) return std::move(*places);
  warn_user("GPUDirect goes by the machine's own PCI tree, not by " + name +
            " (NCCL_TOPO_FILE): " + places.status().message());
  return {};
}

void stop_blocking(int fd) { fcntl(fd, F_SETFL, fcntl(fd, F_GETFL) | O_NONBLOCK); }

bool may_lock_any_amount() {
  constexpr int kIpcLock = 14;
  std::ifstream status("/proc/self/status");
  for (std::string line; std::getline(status, line);) {
    if (line.starts_with("CapEff:")) return (std::stoull(line.substr(7), nullptr, 16) >> kIpcLock & 1) != 0;
  }
  return false;
}

// Each port gets a context of its own, and so its own events.
void add_ports_of(abi::Device* device, Ports& found, std::string& problems) {
  const std::string selection = settings::ib_hca();
  for (int number = 1, count = 1; number <= count; ++number) {
    abi::Context* const context = library()->open_device(device);
    abi::DeviceAttributes attributes{};
    if (context == nullptr || library()->query_device(context, &attributes) != 0) {
      problems += "; " + Status::from_errno("cannot open " + std::string(device->name), errno).message() +
                  " (a container needs /dev/infiniband)";
      return;
    }
    count = attributes.ports;
    if (!selects_port(selection, device->name, number)) {
      library()->close_device(context);
      continue;
    }
    const Result<Port*> port = Port::open(context, number);
    const Status usable = port.ok() ? (*port)->address().status() : port.status();
    if (usable.ok() || (port.ok() && usable.code() == Code::RemoteError)) found.usable.push_back(*port);
    if (!usable.ok()) {
      THESEUS_INFO(kLogNet, "%s", usable.message().c_str());
      problems += "; " + usable.message();
    }
  }
}

Ports find_ports() {
  Ports found;
  found.why_none = library().status();
  if (!library().ok()) return found;
  int count = 0;
  abi::Device** const list = library()->get_device_list(&count);
  const std::span devices(list, list == nullptr ? 0 : static_cast<size_t>(count));
  found.has_devices = !devices.empty();
  std::ranges::sort(devices, {}, [](const abi::Device* device) {
    return std::pair(pci_path(device->path), std::string(device->name));
  });
  std::string problems;
  for (abi::Device* device : devices) add_ports_of(device, found, problems);
  if (list != nullptr) library()->free_device_list(list);
  if (std::ranges::any_of(found.usable, &Port::up)) return found;
  found.usable.clear();
  found.why_none = Status::system(!found.has_devices  ? "this host has no RDMA device (see ibv_devices)"
                                  : !problems.empty() ? problems.substr(2)
                                                      : "NCCL_IB_HCA='" + settings::ib_hca() +
                                                            "' selects no RDMA device (see ibv_devices); restart the "
                                                            "process after you have corrected it");
  return found;
}

}  // namespace

Port::Port(abi::Context* context, int number, abi::Domain* domain, abi::Channel* channel)
    : context_(context),
      number_(number),
      domain_(domain),
      channel_(channel),
      name_(context->device->name + (number == 1 ? "" : ":" + std::to_string(number))) {}

Result<Port*> Port::open(abi::Context* context, int number) {
  abi::Domain* const domain = library()->alloc_pd(context);
  abi::Channel* const channel = domain == nullptr ? nullptr : library()->create_comp_channel(context);
  if (channel == nullptr) {
    const Status failure = Status::from_errno("cannot use " + std::string(context->device->name), errno);
    library()->close_device(context);
    return failure;
  }
  stop_blocking(context->event_fd);
  stop_blocking(channel->fd);
  static auto& all = *new std::vector<Port*>;
  Port* const port = all.emplace_back(new Port(context, number, domain, channel));
  port->refresh();
  return port;
}

std::string Port::sysfs(const std::string& file) const {
  return first_line(std::string(context_->device->path) + "/ports/" + std::to_string(number_) + "/" + file);
}

Result<PortAddress> Port::query() {
  const auto port = static_cast<uint8_t>(number_);
  abi::PortAttributes attributes{};
  if (const int error = library()->query_port(context_, port, &attributes); error != 0) {
    return Status::from_errno("cannot query RDMA port " + name_, error);
  }
  // EFA and usNIC have no reliable connections, and iWARP makes them only through its connection manager.
  if (context_->device->transport_type != abi::kTransportIb ||
      (attributes.link_layer != abi::kInfiniband && attributes.link_layer != abi::kEthernet)) {
    return Status::system("RDMA port " + name_ +
                          " is neither InfiniBand nor RoCE: select others with NCCL_IB_HCA, or set THESEUS_NET=tcp");
  }
  if (attributes.state != abi::kPortActive) {
    return Status::remote("RDMA port " + name_ + " is down: check its cable and its switch port (ibv_devinfo)");
  }
  PortAddress address;
  address.lid = attributes.lid;
  address.mtu = static_cast<uint8_t>(attributes.active_mtu);
  address.ethernet = attributes.link_layer == abi::kEthernet;
  address.needs_route = address.ethernet || (attributes.flags & abi::kGrhRequired) != 0;
  std::vector<GidEntry> table;
  // An address vector has 8 bits for the index.
  for (int index = 0; index < std::min(attributes.gids, 256); ++index) {
    alignas(8) Gid gid{};  // as ibv_gid is
    if (library()->query_gid(context_, port, index, &gid) != 0 || gid == Gid{}) continue;
    GidEntry entry{index};
    entry.gid = gid;
    const std::string type = sysfs("gid_attrs/types/" + std::to_string(index));
    entry.roce_version = type.ends_with("v2") ? 2 : type.ends_with("v1") ? 1 : 0;
    table.push_back(entry);
  }
  const GidRules rules{address.ethernet ? static_cast<int>(settings::ib_gid_index()) : 0, settings::ib_addr_family(),
                       settings::ib_addr_range(), static_cast<int>(settings::ib_roce_version())};
  const Result<GidEntry> chosen = choose_gid(table, rules, used_gids_);
  if (!chosen.ok()) return Status::system("RDMA port " + name_ + " cannot be used: " + chosen.status().message());
  const auto is_chosen = [&chosen](const GidEntry& used) { return used.same_but_for_index(*chosen); };
  if (address.ethernet && rules.index >= 0 && std::ranges::none_of(used_gids_, is_chosen))
    used_gids_.push_back(*chosen);
  address.gid = chosen->gid;
  address.gid_index = static_cast<uint8_t>(chosen->index);
  return address;
}

void Port::refresh() {
  Result<PortAddress> address = query();
  if (address.ok()) {
    THESEUS_INFO(kLogNet, "RDMA port %s: %s, GID %d (%s), MTU %d", name_.c_str(),
                 address->ethernet ? "RoCE" : "InfiniBand", address->gid_index, text_of(address->gid).c_str(),
                 128 << address->mtu);
  }
  const std::lock_guard lock(mutex_);
  up_.store(address.ok(), std::memory_order_release);
  address_ = std::move(address);
}

Result<PortAddress> Port::address() const {
  const std::lock_guard lock(mutex_);
  return address_;
}

std::string Port::pci_folder() const { return pci_path(context_->device->path); }

// A driver that knows dma-bufs objects to the descriptor, not to the call.
bool Port::takes_dmabuf() const {
  if (library()->reg_dmabuf_mr == nullptr || !settings::dmabuf()) return false;
  errno = 0;
  (void)library()->reg_dmabuf_mr(domain_, 0, 0, 0, -1, 0);
  return errno != EOPNOTSUPP && errno != EPROTONOSUPPORT;
}

bool Port::takes_peer_memory() {
  std::error_code none;
  return fs::exists("/sys/module/nvidia_peermem/version", none) ||
         fs::exists("/sys/kernel/mm/memory_peers/nv_mem/version", none);
}

PciDistance Port::distance_to(const std::string& address) const {
  std::string name = address;
  std::ranges::transform(name, name.begin(), [](unsigned char letter) { return std::tolower(letter); });
  static const auto& stated = *new std::map<std::string, PciPlace>(read_topology_file());
  const std::string path = pci_path(context_->device->path);
  if (const auto distance = stated_distance(stated, fs::path(path).filename().native(), name)) return *distance;
  if (!stated.empty())
    THESEUS_INFO(kLogNet, "the topology file lacks GPU %s or NIC %s, so sysfs gives their distance", name.c_str(),
                 path.c_str());
  std::error_code none;
  return pci_distance(pci_place(path), pci_place(fs::canonical("/sys/bus/pci/devices/" + name, none)));
}

uint32_t Port::megabits() const {
  double gigabits = 0;
  std::istringstream(sysfs("rate")) >> gigabits;
  return static_cast<uint32_t>(1000 * gigabits);
}

bool Port::backs(const std::string& interface) const {
  const Result<PortAddress> own = address();
  if (own.ok() && own->ethernet) return sysfs("gid_attrs/ndevs/" + std::to_string(own->gid_index)) == interface;
  if (!own.ok() && sysfs("gid_attrs/ndevs/0") == interface) return true;
  const std::string folder = "/sys/class/net/" + interface;
  const std::string device = pci_path(context_->device->path);
  return !device.empty() && device == pci_path(folder) &&
         first_line(folder + "/dev_port") == std::to_string(number_ - 1);
}

// Destroying a queue pair waits until its events are acknowledged. Its failure shows in its completions.
void Port::take_events() {
  for (abi::Event event{}; library()->get_async_event(context_, &event) == 0;) library()->ack_async_event(&event);
  refresh();
}

void Port::mark_removed() {
  const std::lock_guard lock(mutex_);
  up_.store(false, std::memory_order_release);
  address_ = Status::remote("the device of RDMA port " + name_ +
                            " was removed (see dmesg): only a new process can use it again");
}

std::vector<uint64_t> Port::take_completed() const {
  std::vector<uint64_t> keys;
  abi::Queue* queue = nullptr;
  for (void* key = nullptr; library()->get_cq_event(channel_, &queue, &key) == 0;) {
    library()->ack_cq_events(queue, 1);
    keys.push_back(reinterpret_cast<uintptr_t>(key));
  }
  return keys;
}

const Ports& ports() {
  return per_process([] { return new Ports(find_ports()); });
}

Port* port_named(const std::string& name) { return *std::ranges::find(ports().usable, name, &Port::name); }

size_t lockable_bytes() {
  rlimit limit{};
  const bool unlimited = getrlimit(RLIMIT_MEMLOCK, &limit) != 0 || limit.rlim_cur == RLIM_INFINITY;
  return unlimited || may_lock_any_amount() ? SIZE_MAX : limit.rlim_cur;
}

Status check_locked_memory(size_t bytes) {
  const size_t limit = lockable_bytes();
  if (limit >= bytes) return {};
  return Status::system("this process may lock only " + std::to_string(limit >> 10) +
                        " KiB of memory: run 'ulimit -l unlimited' (Docker: --ulimit memlock=-1)");
}

}  // namespace theseus::verbs
