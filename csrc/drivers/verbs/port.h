// The RDMA ports of this process. A port is opened once, and stays open until the process ends. Thread-safe.
#pragma once

#include <atomic>
#include <mutex>
#include <string>
#include <vector>

#include "drivers/verbs/library.h"
#include "drivers/verbs/selection.h"

namespace theseus::verbs {

// How others reach a port.
struct PortAddress {
  Gid gid = {};
  uint8_t gid_index = 0;
  uint16_t lid = 0;
  uint8_t mtu = 0;  // as libibverbs numbers them
  bool ethernet = false;
  bool needs_route = false;  // packets must have a global route header
};

class Port {
 public:
  // Takes over the context.
  static Result<Port*> open(abi::Context* context, int number);

  // "mlx5_0", or "mlx5_0:2" for another port than the first.
  const std::string& name() const { return name_; }
  int number() const { return number_; }
  abi::Context* context() const { return context_; }
  abi::Domain* domain() const { return domain_; }
  abi::Channel* channel() const { return channel_; }
  // Fails while the port is down, is neither InfiniBand nor RoCE, or has no usable GID, naming it and the way out.
  Result<PortAddress> address() const;
  bool up() const { return up_.load(std::memory_order_acquire); }
  Status status() const { return up() ? Status() : address().status(); }
  // Of its link; 0: unknown.
  uint32_t megabits() const;
  // Whether this network interface is the port's own: the Ethernet one of RoCE, or IPoIB.
  bool backs(const std::string& interface) const;
  // Its device's folder in sysfs, without links; empty for a software device.
  std::string pci_folder() const;
  // Whether a GPU's memory can be registered as a dma-buf, and through the module nvidia_peermem.
  bool takes_dmabuf() const;
  static bool takes_peer_memory();
  // To the device with this PCI address, such as "0000:3B:00.0".
  PciDistance distance_to(const std::string& address) const;

  // For the one thread that watches these descriptors. Neither function blocks.
  int event_fd() const { return context_->event_fd; }
  // Takes the device's asynchronous events, after which address() is up to date.
  void take_events();
  // Its device is gone, as after a reload of the driver. The port stays down.
  void mark_removed();
  int completion_fd() const { return channel_->fd; }
  // The keys of the completion queues that were armed and have a completion.
  std::vector<uint64_t> take_completed() const;

 private:
  Port(abi::Context* context, int number, abi::Domain* domain, abi::Channel* channel);
  std::string sysfs(const std::string& file) const;
  Result<PortAddress> query();
  void refresh();

  abi::Context* const context_;
  const int number_;
  abi::Domain* const domain_;
  abi::Channel* const channel_;
  const std::string name_;
  std::vector<GidEntry> used_gids_;  // under NCCL_IB_GID_INDEX, oldest first; only query() touches it
  std::atomic<bool> up_{false};
  mutable std::mutex mutex_;
  Result<PortAddress> address_ = PortAddress{};
};

struct Ports {
  std::vector<Port*> usable;  // by PCI address; those that are down may come up
  Status why_none;            // if there are none
  bool has_devices = false;   // whatever their state, and whatever the settings select
};

// Those that NCCL_IB_HCA selects, if one of them was up at the first call.
const Ports& ports();

// The one of ports() with this name, which must exist.
Port* port_named(const std::string& name);

// Whether `bytes` may be registered, as far as the limit of locked memory tells. The error has the way out.
Status check_locked_memory(size_t bytes);
// SIZE_MAX: there is no limit.
size_t lockable_bytes();

}  // namespace theseus::verbs
