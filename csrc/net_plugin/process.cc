#include "net_plugin/process.h"

#include "base/os/fork.h"
#include "bootstrap/frame_session.h"
#include "engines/set/describe_self.h"
#include "ranks/priority/job_level.h"

namespace theseus::nccl_net {
namespace {

Result<Process> open_process() {
  forbid_restart_after_fork("the net plugin");
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  CommConfig config;
  config.host_memory = true;
  Result<Peer> self = describe_self(config);
  if (!self.ok()) return self.status();
  // A connection for a listener that is closed ends at once, instead of waiting for one.
  (*server)->register_fallback(Purpose::NetPlugin,
                               [](const Hello&, const Socket& socket) { FrameSession::refuse(socket); });
  JobLevelClient::start();
  return Process{*server, *self};
}

}  // namespace

const Result<Process>& Process::get() {
  static const auto& process = *new Result<Process>(open_process());
  return process;
}

}  // namespace theseus::nccl_net
