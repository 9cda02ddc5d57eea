#include "net_plugin/rdma/end.h"

#include "base/clock.h"
#include "net_plugin/paths.h"
#include "ranks/open_rails.h"

namespace theseus::nccl_net {
namespace {

constexpr double kTurnSeconds = 0.05;

}  // namespace

Status RdmaEnd::open() {
  const Result<verbs::Service*> service = verbs::Service::get();
  if (!service.ok()) return service.status();
  service_ = *service;
  const int rank = control_->rank();
  rails_ = paths_of(*control_);
  for (const RailPair rail : rails_) {
    const auto own = static_cast<size_t>(rank == kSender ? rail.own : rail.peer);
    ports_.push_back(verbs::port_named(control_->both()[static_cast<size_t>(rank)].rdma.ports[own].name));
  }
  describe_rails_in_use(rank, control_->both());
  const auto with_end = [weak = weak_from_this()](const auto& call) {
    const std::shared_ptr<RdmaEnd> self = weak.lock();
    if (self == nullptr) return;
    const std::lock_guard lock(self->mutex_);
    if (self->status_.ok()) call(*self);
  };
  const std::lock_guard lock(mutex_);
  EventLoop& loop = service_->loop();
  timer_ = loop.add_timer(kTurnSeconds, [with_end] { with_end([](RdmaEnd& self) { self.on_turn(now_ns()); }); });
  control_->listen([&loop, with_end, rank](const std::optional<Frame>& frame) {
    loop.post([with_end, rank, frame] {
      with_end([&](RdmaEnd& self) {
        if (!frame.has_value()) return self.fail(rank == kSender ? receiver_has_left() : sender_has_left());
        WireReader in(frame->payload);
        if (!self.on_signal(static_cast<Signal>(frame->type), in)) self.fail(malformed());
      });
    });
  });
  on_open();
  return {};
}

void RdmaEnd::close() {
  const std::lock_guard lock(mutex_);
  fail(Status::usage("it was closed"));
}

// The other end then fails too, instead of waiting.
void RdmaEnd::fail(const Status& why) {
  if (!status_.ok()) return;
  status_ = failure(why);
  stop_lanes();
  control_->close();
  if (service_ != nullptr) service_->loop().remove_timer(timer_);
}

Result<void*> RdmaEnd::register_memory(const Memory& memory) {
  Result<std::unique_ptr<Region>> region = registry_->add(memory, ports_);
  if (!region.ok()) return region.status();
  return region->release();
}

void RdmaEnd::deregister_memory(void* region) {
  const std::unique_ptr<Region> own(static_cast<Region*>(region));
  const std::lock_guard lock(mutex_);
  if (own != nullptr && status_.ok()) on_deregister(*own);
}

Result<const Region*> RdmaEnd::region_of(const Buffer& buffer, std::unique_ptr<Region>& own) {
  Result<std::unique_ptr<Region>> made = registry_->add({buffer.data, buffer.bytes}, ports_);
  if (!made.ok()) return made.status();
  own = std::move(*made);
  return own.get();
}

Result<LaneQueues> RdmaEnd::make_queues(size_t path) {
  using verbs::Registration;
  const bool sends = control_->rank() == kSender;
  const uint32_t receives = sends ? 1 : kLaneReceives;
  const Result<verbs::Domain> domain = registry_->domain(*ports_[path]);
  if (!domain.ok()) return domain.status();
  Result<std::unique_ptr<Registration>> table =
      Registration::make(*domain, table_.get(), sizeof(OfferTable),
                         sends ? Registration::Access::OrderedWrite : Registration::Access::Read);
  if (!table.ok()) return table.status();
  const auto completions = verbs::CompletionQueue::make(*ports_[path], static_cast<int>(kLaneWrites + receives), 0);
  if (!completions.ok()) return completions.status();
  const auto pair = verbs::QueuePair::make(*domain, *completions, kLaneWrites, receives, sends ? 0 : kReceiveId);
  if (!pair.ok()) return pair.status();
  return LaneQueues{std::move(*table), *completions, *pair};
}

void RdmaEnd::run_blocking(std::function<std::function<void()>()> work) {
  service_->run_blocking([weak = weak_from_this(), work = std::move(work)] {
    const std::shared_ptr<RdmaEnd> self = weak.lock();
    if (self == nullptr) return;
    const std::function<void()> finish = work();
    const std::lock_guard lock(self->mutex_);
    if (self->status_.ok()) finish();
  });
}

}  // namespace theseus::nccl_net
