#include "net_plugin/device.h"

#include <algorithm>
#include <cstdlib>
#include <filesystem>

#include "base/os/fork.h"
#include "bootstrap/frame_session.h"
#include "drivers/verbs/port.h"
#include "engines/set/describe_self.h"
#include "net_plugin/abi.h"
#include "ranks/priority/job_level.h"

namespace theseus::nccl_net {
namespace {

constexpr int kUnknownMegabits = 10'000;

Device device_of(const Attachment& nic, int rail, bool rdma) {
  Device device{rail, nic.name, {}, static_cast<uint64_t>(rail), 0, kUnknownMegabits, kHostMemory};
  if (nic.megabits > 0) device.megabits = static_cast<int>(nic.megabits);
  if (!rdma) {
    std::error_code none;
    device.pci_path = std::filesystem::canonical("/sys/class/net/" + nic.name + "/device", none);
    return device;
  }
  const verbs::Port& port = *verbs::port_named(nic.name);
  device.pci_path = port.pci_folder();
  device.port = port.number();
  device.memory_kinds |= (verbs::Port::takes_peer_memory() ? kGpuMemory : 0) | (port.takes_dmabuf() ? kDmaBuf : 0);
  return device;
}

std::vector<Device> devices_of(const Peer& self) {
  const std::vector<Attachment>& nics = self.rdma.usable ? self.rdma.ports : self.attachments;
  std::vector<Device> devices;
  for (size_t rail = 0; rail < self.own_rails(); ++rail) {
    if (!nics[rail].is_expected()) continue;
    Device device = device_of(nics[rail], static_cast<int>(rail), self.rdma.usable);
    // NCCL takes devices of one name for one.
    if (std::ranges::count(devices, device.name, &Device::name) > 0) device.name += "#" + std::to_string(rail);
    const auto same_card = std::ranges::find(devices, device.pci_path, &Device::pci_path);
    if (self.rdma.usable && !device.pci_path.empty() && same_card != devices.end()) device.guid = same_card->guid;
    devices.push_back(std::move(device));
  }
  return devices;
}

Result<Process> open_process() {
  forbid_restart_after_fork("the net plugin");
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  CommConfig config;
  config.host_memory = true;
  Result<Peer> self = describe_self(config);
  if (!self.ok()) return self.status();
  // Where GPUs hang on the processor by C2C, NCCL would use LL128 for host memory too. That needs lines of 128 bytes to
  // appear at once, as a NIC's writes do, and a processor's copy need not.
  if (!self->rdma.usable) setenv("NCCL_LL128_C2C", "0", /*replace=*/0);
  // A connection for a listener that is closed ends at once, instead of waiting for one.
  (*server)->register_fallback(Purpose::NetPlugin,
                               [](const Hello&, const Socket& socket) { FrameSession::refuse(socket); });
  JobLevelClient::start();
  return Process{*server, *self, devices_of(*self)};
}

}  // namespace

const Result<Process>& Process::get() {
  static const auto& process = *new Result<Process>(open_process());
  return process;
}

}  // namespace theseus::nccl_net
