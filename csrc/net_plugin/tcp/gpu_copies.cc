#include "net_plugin/tcp/gpu_copies.h"

#include "base/env.h"

namespace theseus::nccl_net {

Result<std::unique_ptr<GpuCopies>> GpuCopies::open(const verbs::Port& port) {
  auto copies = std::make_unique<GpuCopies>(port);
  const Result<verbs::Domain> domain = copies->registry_.domain(port);
  if (!domain.ok()) return domain.status();
  copies->copier_ = std::make_unique<verbs::LoopbackCopier>(*domain, settings::heartbeat_timeout());
  return copies;
}

}  // namespace theseus::nccl_net
