// How a StreamSender carries out the actions of its QueuePairSet.
#include <algorithm>

#include "base/log.h"
#include "transport/verbs/sender.h"

namespace theseus::verbs {

void StreamSender::run_actions() {
  using Kind = QueuePairSet::Action::Kind;
  while (const std::optional<QueuePairSet::Action> action = pairs_.next_action()) {
    const uint32_t id = action->pair;
    switch (action->kind) {
      case Kind::Open: open_lane(*pairs_.find(id)); break;
      case Kind::Probe: write(lanes_.at(id), {request_id(id, false, acknowledged_), immediate(acknowledged_)}); break;
      case Kind::Destroy: drop_lanes(); break;
      case Kind::PathFailed:
      case Kind::PathRecovered: report_path(); break;
    }
  }
}

void StreamSender::want_lanes() {
  pairs_.want(only_path(0), class_);
  run_actions();
}

void StreamSender::open_lane(QueuePairSet::Pair& life) {
  const Result<std::shared_ptr<QueuePair>> pair = make_pair(life.id, kWritesInFlight, kSenderReceives);
  if (!pair.ok()) return pairs_.fail(life, pair.status());
  lanes_[life.id] = {&life, *pair};
  WireWriter out;
  out.number(life.id).number(life.fabric_class.traffic_class).number(life.fabric_class.service_level);
  out.number(reinterpret_cast<uint64_t>(ring_->offers())).number(ring_->table_registration().remote_key());
  encode(out, (*pair)->address());
  signal(Signal::Open, out.take());
}

bool StreamSender::take_opened(WireReader& in) {
  const auto id = in.number<uint32_t>();
  remote_ring_ = in.number<uint64_t>();
  remote_key_ = in.number<uint32_t>();
  const PairAddress peer = decode_pair_address(in);
  const auto opened = lanes_.find(id);
  if (!in.at_end() || opened == lanes_.end()) return in.at_end();
  connect_pair(opened->second.pair, peer, opened->second.life->fabric_class, [this, id](const Status& connected) {
    const auto lane = lanes_.find(id);
    if (lane == lanes_.end()) return;
    if (!connected.ok()) return fail_lanes(lane->second, connected);
    pairs_.connected(*lane->second.life);
    run_actions();
    advance();
  });
  return true;
}

StreamSender::Lane* StreamSender::ready_lane(FabricClass fabric_class) {
  for (auto& [id, lane] : lanes_) {
    if (lane.life->state == QueuePairSet::State::Ready && lane.life->fabric_class == fabric_class) return &lane;
  }
  return nullptr;
}

void StreamSender::choose_lane() {
  if (lane_ != nullptr && lane_->life->fabric_class == class_) return;
  Lane* const wanted = ready_lane(class_);
  if (wanted == nullptr) return want_lanes();
  if (lane_ == nullptr || !lane_->life->busy()) lane_ = wanted;
}

void StreamSender::write(Lane& lane, const Write& write) {
  ++lane.life->posted;
  if (const Status posted = lane.pair->write(write); !posted.ok()) fail_lanes(lane, posted);
}

void StreamSender::drop_lanes() {
  lanes_.clear();
  while (!pairs_.pairs().empty()) pairs_.forget(pairs_.pairs().front().id);
  // The side channel loses nothing, so only what a lane has carried is repeated.
  if (lane_ != nullptr) sent_ = acknowledged_;
  lane_ = nullptr;
  WireWriter out;
  out.number(acknowledged_);
  for (const Range& range : placements_.reset(acknowledged_)) out.number(range.begin).number(range.end);
  signal(Signal::Reset, out.take());
}

// Nothing says that the path has failed, so there is no backoff.
void StreamSender::replace_lanes() {
  drop_lanes();
  want_lanes();
}

void StreamSender::fail_lanes(Lane& lane, const Status& why) {
  pairs_.fail(*lane.life, why);
  run_actions();
}

// A parked connection has to find out when its path works again.
void StreamSender::report_path() {
  THESEUS_INFO(kLogNet, "RDMA to %s %s%s", route_.describe().c_str(),
               failure().ok() ? "works again" : "has failed: ", failure().message().c_str());
  working_->set(route_, failure().ok());
  pairs_.want(only_path(0), class_);
}

// Without the side channel, no new lane could be opened.
std::optional<uint64_t> StreamSender::idle_position() const {
  const auto is_idle = [](const auto& pair) { return pair.state == QueuePairSet::State::Ready && !pair.busy(); };
  const bool all_idle = lane_ != nullptr && std::ranges::all_of(pairs_.pairs(), is_idle) && acknowledged_ == written_;
  return all_idle && !side_channel_->overdue() ? std::optional(written_) : std::nullopt;
}

// The rail still counts as working, as it does before its first lane is there.
void StreamSender::park() {
  pairs_.park();
  run_actions();
  signal(Signal::Park, {});
  enter_parked(/*discard=*/true);
}

void StreamSender::tick(uint64_t now) {
  pairs_.set_port(0, port_.status());
  pairs_.tick(now, {.awaits_peer = sent_ != written_, .peer_is_silent = side_channel_->overdue()});
  run_actions();
}

}  // namespace theseus::verbs
