#include "net_plugin/rdma/end.h"

#include <algorithm>
#include <atomic>
#include <cmath>
#include <map>

#include "base/clock.h"
#include "base/env.h"
#include "base/notice.h"
#include "net_plugin/paths.h"
#include "ranks/open_rails.h"

namespace theseus::nccl_net {
namespace {

constexpr double kTurnSeconds = 0.05;
constexpr uint32_t kSegmentFrame = 16;
constexpr uint64_t kStagingRetryNs = 1'000'000'000;

// All ends share a timer, since the loop looks at every timer whenever it wakes. From any thread.
class EndTurns {
 public:
  static EndTurns& get() {
    static auto& turns = *new EndTurns;
    return turns;
  }

  uint64_t add(EventLoop& loop, std::function<void()> turn) {
    const uint64_t id = ++last_id_;
    loop.post([this, &loop, id, turn = std::move(turn)] {
      if (turns_.empty()) timer_ = loop.add_timer(kTurnSeconds, [this] { run(); });
      turns_[id] = turn;
    });
    return id;
  }
  void remove(EventLoop& loop, uint64_t id) {
    loop.post([this, &loop, id] {
      turns_.erase(id);
      if (turns_.empty()) loop.remove_timer(timer_);
    });
  }

 private:
  void run() const {
    for (const auto& [id, turn] : turns_) turn();
  }

  std::atomic<uint64_t> last_id_{0};
  std::map<uint64_t, std::function<void()>> turns_;  // this and the next: for the loop's thread
  EventLoop::TimerId timer_ = 0;
};

}  // namespace

// No shorter than a NIC would try by itself.
double seconds_to_give_up() {
  if (settings::ib_timeout() == 0) return INFINITY;
  const double one_try = std::ldexp(4.096e-6, static_cast<int>(settings::ib_timeout()));
  return std::max(settings::heartbeat_timeout(), one_try * static_cast<double>(settings::ib_retry_count() + 1));
}

Status RdmaEnd::open() {
  const Result<verbs::Service*> service = verbs::Service::get();
  if (!service.ok()) return service.status();
  service_ = *service;
  const int rank = control_->rank();
  rails_ = paths_of(*control_);
  std::vector<const verbs::Port*> ports;
  for (const RailPair rail : rails_) {
    const auto own = static_cast<size_t>(rank == kSender ? rail.own : rail.peer);
    ports.push_back(verbs::port_named(control_->both()[static_cast<size_t>(rank)].rdma.ports[own].name));
  }
  ports_ = EndPorts::of(std::move(ports), own_paths(*control_));
  describe_rails_in_use(rank, control_->both());
  const auto with_end = [weak = weak_from_this()](const auto& call) {
    const std::shared_ptr<RdmaEnd> self = weak.lock();
    if (self == nullptr) return;
    const std::lock_guard lock(self->mutex_);
    if (self->status_.ok()) call(*self);
  };
  const std::lock_guard lock(mutex_);
  EventLoop& loop = service_->loop();
  turn_ = EndTurns::get().add(loop, [with_end] { with_end([](RdmaEnd& self) { self.turn(); }); });
  control_->listen([&loop, with_end](const std::optional<Frame>& frame) {
    loop.post([with_end, frame] { with_end([&](RdmaEnd& self) { self.take_segment(frame); }); });
  });
  on_open();
  return {};
}

void RdmaEnd::turn() {
  collect_mail();
  take_signals();
  if (status_.ok()) on_turn(now_ns());
  warn_of_staging();
  // Without a lane, only a new socket of the session could bring one.
  if (status_.ok() && control_->is_silent() && !has_working_lane()) {
    if (const Status left = descriptors_.check(); !left.ok()) fail(left);
  }
  if (!status_.ok()) return;
  if (wants_spares_) want_spares();
  if (signals_.needs_mail(control_->is_silent())) send_mail();
}

void RdmaEnd::signal(Signal signal, std::string_view payload) {
  control_->send(kSegmentFrame, signals_.add(signal, payload));
}

void RdmaEnd::take_segment(const std::optional<Frame>& frame) {
  if (!frame.has_value()) return fail(control_->rank() == kSender ? receiver_has_left() : sender_has_left());
  if (!signals_.take(frame->payload)) return fail(malformed());
  take_signals();
  if (std::optional<std::string> segment = signals_.confirmation()) control_->send(kSegmentFrame, std::move(*segment));
}

void RdmaEnd::take_signals() {
  while (status_.ok()) {
    const std::optional<Frame> frame = signals_.next();
    if (!frame.has_value()) return;
    WireReader in(frame->payload);
    if (!on_signal(static_cast<Signal>(frame->type), in)) fail(malformed());
  }
}

void RdmaEnd::close() {
  forget_spares();
  const std::lock_guard lock(mutex_);
  fail(Status::usage("it was closed"));
  staging_ = nullptr;
}

// The other end then fails too, instead of waiting.
void RdmaEnd::fail(const Status& why) {
  if (!status_.ok()) return;
  status_ = failure(why);
  stop_lanes();
  control_->close();
  if (service_ != nullptr) EndTurns::get().remove(service_->loop(), turn_);
}

Result<void*> RdmaEnd::register_memory(const Memory& memory) {
  Result<std::unique_ptr<Region>> region = std::unique_ptr<Region>();
  insist([&] { return (region = registry_->add(memory, ports_)).status(); });
  if (!region.ok()) return region.status();
  const std::lock_guard lock(mutex_);
  if ((*region)->staged != 0 && !claim_.has_value()) claim_.emplace();
  if ((*region)->spare != 0) regions_[(*region)->id = ++last_region_] = region->get();
  for_paths((*region)->spare, [&](size_t path) { (*region)->keys[path] = last_region_; });
  return region->release();
}

void RdmaEnd::deregister_memory(void* region) {
  const std::unique_ptr<Region> own(static_cast<Region*>(region));
  if (own == nullptr) return;
  const std::lock_guard of_spares(spares_mutex());
  const std::lock_guard lock(mutex_);
  if (status_.ok()) on_deregister(*own);
  regions_.erase(own->id);
  if (std::exchange(own->spared, 0) != 0 && status_.ok()) on_spared(*own);
  // Copies outlast a failure, so that what a sender has left behind arrives.
  if (staging_ != nullptr && staging_->is_copying(*own)) staging_ = nullptr;
}

Result<const Region*> RdmaEnd::region_of(const Buffer& buffer, std::unique_ptr<Region>& own) {
  Result<std::unique_ptr<Region>> made = registry_->add({buffer.data, buffer.bytes}, ports_, /*is_brief=*/true);
  if (!made.ok()) return made.status();
  own = std::move(*made);
  return own.get();
}

Result<LaneQueues> RdmaEnd::make_queues(size_t path, const std::shared_ptr<PieceLog>& log) {
  if (!has_path(ports_.own, path)) return try_queues(path, log);
  Result<LaneQueues> queues = LaneQueues();
  insist([&] { return (queues = try_queues(path, log)).status(); });
  return queues;
}

Result<LaneQueues> RdmaEnd::try_queues(size_t path, const std::shared_ptr<PieceLog>& log) {
  using Access = verbs::Registration::Access;
  const bool sends = control_->rank() == kSender;
  const verbs::Port& port = *ports_.by_path[path];
  THESEUS_TRY(port.status());
  const Result<verbs::Domain> domain = registry_->domain(port);
  if (!domain.ok()) return domain.status();
  const auto add = [&](std::unique_ptr<verbs::Registration>& into, void* data, size_t bytes, Access access) -> Status {
    auto made = verbs::Registration::make(*domain, data, bytes, access);
    if (made.ok()) into = std::move(*made);
    return made.status();
  };
  LaneQueues queues;
  queues.log = log;
  const Access of_data = sends ? Access::Read : Access::RemoteWrite;
  THESEUS_TRY(add(queues.table, table_.get(), sizeof(Table), sends ? Access::OrderedWrite : Access::Read));
  THESEUS_TRY(add(queues.registered_log, queues.log.get(), sizeof(PieceLog), of_data));
  const std::span<uint8_t> padding = padding_memory(/*receives=*/!sends);
  if (!has_path(ports_.own, path)) THESEUS_TRY(add(queues.padding, padding.data(), padding.size(), of_data));
  // A sender's write may take two work requests.
  const uint32_t requests = sends ? 2 * kLaneWrites : kLaneWrites, receives = sends ? 1 : kLaneReceives;
  const auto completions = verbs::CompletionQueue::make(port, static_cast<int>(requests + receives), 0);
  if (!completions.ok()) return completions.status();
  const uint32_t inline_bytes = !sends && settings::ib_inline() ? sizeof(Offer) : 0;
  const auto pair =
      verbs::QueuePair::make(*domain, *completions, requests, receives, sends ? 0 : kReceiveId, inline_bytes);
  if (!pair.ok()) return pair.status();
  queues.completions = *completions;
  queues.pair = *pair;
  return queues;
}

void RdmaEnd::want_staging() {
  if (staging_ != nullptr || now_ns() < make_staging_at_ns_) return;
  make_staging_at_ns_ = UINT64_MAX;
  run_blocking([this] {
    const bool to_gpu = control_->rank() == kReceiver;
    return
        [this, made = std::make_shared<Result<std::unique_ptr<Staging>>>(Staging::make(*registry_, ports_, to_gpu))] {
          make_staging_at_ns_ = now_ns() + kStagingRetryNs;
          staging_failure_ = made->status();
          if (made->ok()) staging_ = std::move(**made);
        };
  });
}

void RdmaEnd::warn_of_staging() const {
  static std::once_flag warned;
  if (const Status why = staging_failure(); !why.ok())
    std::call_once(warned, warn_user, "GPU traffic cannot avoid a slow or dead NIC: " + why.message());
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
