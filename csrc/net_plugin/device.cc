#include "net_plugin/device.h"

#include <span>

#include "base/os/fork.h"
#include "bootstrap/frame_session.h"
#include "engines/set/describe_self.h"
#include "ranks/priority/job_level.h"

namespace theseus::nccl_net {
namespace {

constexpr int kUnknownMegabits = 10'000;

Result<Device> open_device() {
  forbid_restart_after_fork("the net plugin");
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  CommConfig config;
  config.host_memory = true;
  Result<Peer> self = describe_self(config);
  if (!self.ok()) return self.status();
  Device device{*server, std::move(*self), {}, 0};
  const Peer& own = device.self;
  for (const Attachment& nic : std::span(own.rdma.usable ? own.rdma.ports : own.attachments).first(own.own_rails())) {
    if (!nic.is_expected()) continue;
    device.name += (device.name.empty() ? "" : "+") + nic.name;
    device.megabits += nic.megabits > 0 ? static_cast<int>(nic.megabits) : kUnknownMegabits;
  }
  // A connection for a listener that is closed ends at once, instead of waiting for one.
  (*server)->register_fallback(Purpose::NetPlugin,
                               [](const Hello&, const Socket& socket) { FrameSession::refuse(socket); });
  JobLevelClient::start();
  return device;
}

}  // namespace

const Result<Device>& Device::get() {
  static const auto& device = *new Result<Device>(open_device());
  return device;
}

}  // namespace theseus::nccl_net
