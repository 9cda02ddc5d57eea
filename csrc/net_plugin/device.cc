#include "net_plugin/device.h"

#include <fstream>

#include "base/os/fork.h"
#include "engines/set/describe_self.h"
#include "ranks/priority/job_level.h"
#include "transport/process_nics.h"

namespace theseus::nccl_net {
namespace {

constexpr int kUnknownMegabits = 10'000;

// The number that a file begins with; 0 if there is none.
double number_in(const std::string& path) {
  double number = 0;
  std::ifstream(path) >> number;
  return number;
}

int megabits_of(const ProcessNic& nic) {
  double megabits = number_in("/sys/class/net/" + nic.nic.name + "/speed");
  if (nic.port != nullptr) {
    const std::string device = nic.port->name().substr(0, nic.port->name().find(':'));
    const std::string port = std::to_string(nic.port->number());
    megabits = 1000 * number_in("/sys/class/infiniband/" + device + "/ports/" + port + "/rate");
  }
  return megabits >= 1 ? static_cast<int>(megabits) : kUnknownMegabits;
}

Result<Device> open_device() {
  forbid_restart_after_fork("the net plugin");
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  CommConfig config;
  config.host_memory = true;
  Result<Peer> self = describe_self(config);
  if (!self.ok()) return self.status();
  const Result<std::vector<ProcessNic>> nics = process_nics();
  if (!nics.ok()) return nics.status();
  Device device{*server, std::move(*self), {}, 0};
  for (const ProcessNic& nic : *nics) {
    if (nic.backup) continue;
    device.name += device.name.empty() ? "" : "+";
    device.name += device.self.rdma.usable ? nic.port->name() : nic.nic.name;
    device.megabits += megabits_of(nic);
  }
  // A connection for a listener that is closed ends at once, instead of waiting for one.
  (*server)->register_fallback(Purpose::NetPlugin, [](const Hello&, Socket) {});
  JobLevelClient::start();
  return device;
}

}  // namespace

const Result<Device>& Device::get() {
  static const auto& device = *new Result<Device>(open_device());
  return device;
}

}  // namespace theseus::nccl_net
