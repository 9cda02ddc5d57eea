#include "net_plugin/rdma/flushes.h"

#include <mutex>

#include "base/clock.h"
#include "base/log.h"
#include "base/notice.h"
#include "net_plugin/rdma/protocol.h"

namespace theseus::nccl_net {
namespace {

// A NIC that has died cannot be asked. What it wrote has left PCIe's queues long before this time is over.
constexpr uint64_t kUnansweredFlushNs = 100'000'000;

}  // namespace

Flushes::Ticket Flushes::begin(const void* data, const Region& region, Registry& registry,
                               std::span<const verbs::Port* const> ports) {
  for (size_t index = 0; index < ports.size(); ++index) {
    if (((written_ & region.direct) >> index & 1) == 0) continue;
    Path& path = paths_[index];
    if (path.reader == nullptr) {
      // The region is registered there, so the domain exists.
      const Result<verbs::Domain> domain = registry.domain(*ports[index]);
      path.reader = std::make_unique<verbs::LoopbackReader>(domain.ok() ? *domain : *ports[index], kSlots);
    }
    const Status begun = path.failed ? Status() : path.reader->read(data, region.keys[index]);
    if (!begun.ok()) THESEUS_INFO(kLogNet, "%s", ("cannot flush: " + begun.message()).c_str());
    path.failed |= !begun.ok();
    ++begun_[index];
    path.waits_since_ns = 0;
  }
  written_ &= ~region.direct;
  return begun_;
}

bool Flushes::is_done(const Ticket& ticket) {
  for (size_t index = 0; index < kMaxPaths; ++index) {
    Path& path = paths_[index];
    if (path.done >= ticket[index]) continue;
    if (!path.failed) {
      const Result<size_t> completed = path.reader->poll();
      path.failed = !completed.ok();
      if (completed.ok()) path.done += *completed;
      if (path.done >= ticket[index]) continue;
    }
    const uint64_t now = now_ns();
    if (path.waits_since_ns == 0) path.waits_since_ns = now;
    if (now < path.waits_since_ns + kUnansweredFlushNs) return false;
    static std::once_flag warned;
    std::call_once(warned, warn_user,
                   "an RDMA NIC does not answer a read of the GPU memory that it has written, so each such message "
                   "waits 100 ms; NCCL_DEBUG=INFO may say why");
    path.reader->close();
    path.failed = false;
    path.done = begun_[index];
  }
  return true;
}

}  // namespace theseus::nccl_net
