#include "net_plugin/rdma/staging.h"

#include <algorithm>
#include <utility>

#include "base/clock.h"
#include "base/log.h"
#include "transport/verbs/classes.h"

namespace theseus::nccl_net {
namespace {

constexpr uint64_t kStagingTickNs = 40'000'000;
constexpr uint32_t kLoopbackRequests = 8 * kStagingSlots;
constexpr uint32_t kProbeSlot = kStagingSlots;
constexpr uint64_t kLoopbackWriteId = UINT64_MAX - 1;

}  // namespace

Staging::Staging(std::unique_ptr<PinnedBuffer> memory, const EndPorts& ports, bool to_gpu)
    : memory_(std::move(memory)),
      slot_bytes_(static_cast<uint32_t>(memory_->size() / kLineBytes / kStagingSlots * kLineBytes)),
      ports_(ports),
      to_gpu_(to_gpu),
      pairs_({.paths = ports.by_path.size()}, now_ns()) {}

Result<std::unique_ptr<Staging>> Staging::make(Registry& registry, const EndPorts& ports, bool to_gpu) {
  Result<std::unique_ptr<PinnedBuffer>> memory = PinnedBuffer::make();
  if (!memory.ok()) return memory.status();
  auto staging = std::make_unique<Staging>(std::move(*memory), ports, to_gpu);
  Status first_failure;
  for (const verbs::Port* const port : ports.by_path) {
    const Result<verbs::Domain> domain = registry.domain(*port);
    auto made = domain.ok() ? verbs::Registration::make(*domain, staging->memory_->data(), staging->memory_->size(),
                                                        verbs::Registration::Access::RemoteWrite)
                            : domain.status();
    // A dead card registers nothing.
    if (made.ok()) staging->paths_ |= only_path(staging->registrations_.size());
    if (first_failure.ok()) first_failure = made.status();
    staging->registrations_.push_back(made.ok() ? std::move(*made) : nullptr);
  }
  if (staging->paths_ == 0) return first_failure;
  THESEUS_TRY(staging->tick(now_ns()));
  return staging;
}

Status Staging::why_not() const {
  std::string why = "no NIC can copy between the GPU and host memory, as a safe detour needs";
  for_paths(ports_.near, [&](size_t path) {
    const Status& failure = pairs_.failure(path);
    why +=
        "; " + ports_.by_path[path]->name() + ": " + (failure.ok() ? "it does not write to itself" : failure.message());
  });
  return Status::remote(why + "; repair the NIC, or leave it out with NCCL_IB_HCA");
}

void Staging::run_actions() {
  using Kind = verbs::QueuePairSet::Action::Kind;
  while (const auto action = pairs_.next_action()) {
    Pair* const life = pairs_.find(action->pair);
    Status status;
    if (action->kind == Kind::Open) {
      status = open(*life);
    } else if (action->kind == Kind::Probe) {
      ++life->posted;
      status = loopbacks_.at(life->id).pair->write({kLoopbackWriteId, kProbeSlot});
    } else if (action->kind == Kind::Destroy) {
      if (const auto destroyed = loopbacks_.extract(action->pair)) waiting_ |= destroyed.mapped().slots;
      pairs_.forget(action->pair);
    } else if (action->kind == Kind::PathFailed) {
      THESEUS_INFO(kLogNet, "RDMA port %s cannot copy GPU memory: %s", ports_.by_path[action->path]->name().c_str(),
                   pairs_.failure(action->path).message().c_str());
    }
    if (!status.ok()) pairs_.fail(*life, status);
  }
}

Status Staging::open(Pair& life) {
  if (!has_path(paths_, life.path)) return Status::system("it cannot register memory");
  const verbs::Domain& domain = registration(life.path).domain();
  const auto completions = verbs::CompletionQueue::make(domain.port(), 2 * kLoopbackRequests, 0);
  if (!completions.ok()) return completions.status();
  const auto pair = verbs::QueuePair::make(domain, *completions, kLoopbackRequests, kLoopbackRequests, kReceiveId);
  if (!pair.ok()) return pair.status();
  THESEUS_TRY((*pair)->connect((*pair)->address(), life.fabric_class));
  loopbacks_[life.id] = {&life, *completions, *pair};
  pairs_.connected(life);
  return {};
}

void Staging::copy(uint32_t slot, uint64_t gpu_address, uint32_t bytes, const Region& region) {
  copies_[slot] = {gpu_address, bytes, &region};
  copying_ |= only_slot(slot);
  waiting_ |= only_slot(slot);
  start_waiting();
}

bool Staging::is_copying(const Region& region) const {
  bool found = false;
  for_slots(copying_, [&](uint32_t slot) { found |= copies_[slot].region == &region; });
  return found;
}

void Staging::start_waiting() {
  const PathSet sound = pairs_.ready() & ~pairs_.troubled();
  for (auto& each : loopbacks_) {
    Loopback& loopback = each.second;
    Pair& life = *loopback.life;
    for_slots(waiting_, [&](uint32_t slot) {
      if (life.state != verbs::QueuePairSet::State::Ready) return;
      if (!has_path(sound & copies_[slot].region->direct, life.path)) return;
      waiting_ &= ~only_slot(slot);
      loopback.slots |= only_slot(slot);
      const Status posted = post(loopback, slot);
      if (!posted.ok()) pairs_.fail(life, posted);
    });
  }
  run_actions();
}

Status Staging::post(Loopback& loopback, uint32_t slot) {
  const Copy& copy = copies_[slot];
  const size_t path = loopback.life->path;
  const uint32_t gpu_key = copy.region->keys[path];
  const verbs::Registration& host = registration(path);
  ++loopback.life->posted;
  loopback.life->carried = true;
  verbs::QueuePair& pair = *loopback.pair;
  if (!to_gpu_)
    return pair.write(
        {kLoopbackWriteId, slot, {copy.gpu_address, copy.bytes, gpu_key}, address(slot), host.remote_key()});
  return pair.write({kLoopbackWriteId, slot, {address(slot), copy.bytes, host.local_key()}, copy.gpu_address, gpu_key});
}

// A write counts by the completion of its receive, since that of its sender may come before the data is in memory.
Status Staging::take_completions(Loopback& loopback, Finished& finished) {
  verbs::abi::Completion room[2 * kStagingSlots];
  for (const verbs::abi::Completion& completion : loopback.completions->poll(room)) {
    if (completion.status != 0) return verbs::failure_of(completion);
    if (completion.id == kLoopbackWriteId) continue;
    const uint32_t slot = verbs::immediate_of(completion);
    ++loopback.life->acknowledged;
    THESEUS_TRY(loopback.pair->post_receives(1));
    if (slot == kProbeSlot) {
      pairs_.drained(*loopback.life);
    } else {
      loopback.slots &= ~only_slot(slot);
      finished.slots |= only_slot(slot);
      finished.unflushed |= only_path(loopback.life->path);
    }
  }
  return {};
}

Result<Staging::Finished> Staging::poll(uint64_t now) {
  Finished finished;
  for (auto& [id, loopback] : loopbacks_) {
    if (!loopback.life->busy()) continue;
    if (const Status taken = take_completions(loopback, finished); !taken.ok()) pairs_.fail(*loopback.life, taken);
  }
  run_actions();
  copying_ &= ~finished.slots;
  if (finished.slots != 0 || copying_ == 0) stuck_ns_ = 0;
  if (now >= tick_at_ns_) THESEUS_TRY(tick(now));
  if (waiting_ != 0) start_waiting();
  return finished;
}

Status Staging::tick(uint64_t now) {
  tick_at_ns_ = now + kStagingTickNs;
  for_paths(ports_.near, [this](size_t path) { pairs_.set_port(path, ports_.by_path[path]->status()); });
  pairs_.tick(now, {});
  pairs_.want(ports_.near, verbs::class_of({}));
  run_actions();
  // Ticks are counted, so that a pause of the process is not.
  stuck_ns_ += kStagingTickNs;
  return static_cast<double>(stuck_ns_) > 1e9 * seconds_to_give_up() ? why_not() : Status();
}

}  // namespace theseus::nccl_net
