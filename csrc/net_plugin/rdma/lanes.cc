// How the sender carries out the actions of its QueuePairSet, and what becomes of the pieces of a lane that has
// stopped.
#include <algorithm>
#include <cstddef>

#include "base/clock.h"
#include "base/env.h"
#include "base/log.h"
#include "net_plugin/paths.h"
#include "net_plugin/rdma/sender.h"
#include "transport/verbs/classes.h"

namespace theseus::nccl_net {
namespace {

// A longer time between two turns is a pause of the process.
constexpr uint64_t kLongestTurnNs = 200'000'000;
constexpr uint64_t kLongestPeerPauseNs = 1'800'000'000'000;
constexpr uint64_t kAskPeerNs = 1'000'000'000;
constexpr int64_t kNcclDefault = -2;
constexpr uint64_t kDefaultRoutingThreshold = 8192;

// Switches may reorder the packets of a write only if it has no immediate value.
uint64_t longest_single_write(const verbs::Port& port) {
  const Result<verbs::PortAddress> address = port.address();
  const int64_t routing = settings::ib_adaptive_routing(), threshold = settings::ib_ar_threshold();
  if (routing == kNcclDefault ? !address.ok() || address->ethernet : routing == 0) return UINT64_MAX;
  return threshold == kNcclDefault ? kDefaultRoutingThreshold : static_cast<uint64_t>(std::max<int64_t>(threshold, 0));
}

}  // namespace

void RdmaSender::on_open() {
  const Peer& other = control_->other();
  for (const RailPair rail : rails_) {
    const NicId far_end = other.nics[static_cast<size_t>(rail.peer)];
    paths_.push_back(std::make_unique<Path>(flow_counters(other.host, rail.own, other.host_name, far_end)));
  }
  detours_ = std::make_unique<Detours>(detours_of(*control_, rails_, Detours::kRdmaTiming));
  turn_at_ns_ = now_ns();
  const auto per_path = static_cast<size_t>(settings::ib_queue_pairs());
  pairs_ = std::make_unique<verbs::QueuePairSet>(verbs::QueuePairSet::Options{paths_.size(), per_path}, turn_at_ns_);
  splits_ = settings::ib_split_data() && per_path > 1;
  longest_single_write_ = longest_single_write(*ports_.by_path[0]);
  (void)priority_.update();
  follow_priority();
}

std::string RdmaSender::describe(size_t path) const {
  const Peer& other = control_->other();
  return "the path from " + ports_.by_path[path]->name() + " to " +
         other.rdma.ports[static_cast<size_t>(rails_[path].peer)].name + " of " + other.host_name;
}

RdmaSender::Lane* RdmaSender::lane_of(uint32_t id) {
  const auto lane = std::ranges::find(lanes_, id, [](const Lane& each) { return each.life.id; });
  return lane == lanes_.end() ? nullptr : &*lane;
}

// Lanes of the old class carry on until those of the new one are ready.
void RdmaSender::follow_priority() {
  class_ = verbs::class_of(priority_.urgency().mark);
  pairs_->want(wanted_, class_);
  update_lanes();
}

// After any event of pairs_, and any decision of detours_.
void RdmaSender::update_lanes() {
  if (status_.ok()) {
    detours_->set_troubled(pairs_->troubled(), now_ns());
    if (std::exchange(wanted_, detours_->wanted()) != detours_->wanted()) pairs_->want(wanted_, class_);
    if (detours_->active()) ask_for_spares();
  }
  while (const auto action = pairs_->next_action()) run(*action);
  choose_carriers();
  if (std::exchange(detoured_, detours_->active()) != detours_->active()) log_detour(describe(0), *detours_);
}

void RdmaSender::run(const verbs::QueuePairSet::Action& action) {
  using Kind = verbs::QueuePairSet::Action::Kind;
  Lane* const lane = lane_of(action.pair);
  switch (action.kind) {
    case Kind::Open: return open_lane(*pairs_->find(action.pair));
    case Kind::Probe:
      lane->log->at_write(lane->life.posted) = {};
      (void)note_posted(*lane, 0, lane->queues->pair->write({lane->life.posted + 1}));
      return;
    case Kind::Destroy: return lane == nullptr ? pairs_->forget(action.pair) : destroy_lane(*lane);
    case Kind::PathFailed:
    case Kind::PathRecovered:
      const Status& why = pairs_->failure(action.path);
      THESEUS_INFO(kLogNet, "%s %s%s", describe(action.path).c_str(),
                   why.ok() ? "works again" : "has failed: ", why.message().c_str());
      set_suspect(action.path, !why.ok());
  }
}

void RdmaSender::set_suspect(size_t index, bool suspect) {
  Path& path = *paths_[index];
  if (std::exchange(path.suspect, suspect) == suspect) return;
  std::atomic<uint32_t>& count = path.meter.flow().suspect;
  suspect ? count.fetch_add(1, std::memory_order_relaxed) : count.fetch_sub(1, std::memory_order_relaxed);
}

void RdmaSender::open_lane(verbs::QueuePairSet::Pair& life) {
  lanes_.push_back({life});
  run_blocking([this, id = life.id, path = life.path, log = lanes_.back().log] {
    return [this, id, queues = std::make_shared<Result<LaneQueues>>(make_queues(path, log))] {
      if (pairs_->find(id) == nullptr) return;
      Lane& lane = *lane_of(id);
      if (!queues->ok()) return fail_lane(lane, queues->status());
      WireWriter out;
      out.number(id).number(static_cast<uint8_t>(lane.life.path));
      out.number(lane.life.fabric_class.traffic_class).number(lane.life.fabric_class.service_level);
      out.number(reinterpret_cast<uint64_t>(table_.get())).number((*queues)->table->remote_key());
      verbs::encode(out, (*queues)->pair->address());
      lane.queues = std::make_unique<LaneQueues>(std::move(**queues));
      lane.announced = true;
      signal(Signal::Open, out.take());
    };
  });
}

bool RdmaSender::take_opened(WireReader& in) {
  const auto id = in.number<uint32_t>();
  const RemoteMemory log = RemoteMemory::read(in), padding = RemoteMemory::read(in);
  const verbs::PairAddress peer = verbs::decode_pair_address(in);
  if (!in.at_end() || pairs_->find(id) == nullptr) return in.at_end();
  Lane& opened = *lane_of(id);
  if (opened.queues == nullptr || opened.life.state != State::Opening) return false;
  opened.remote_log = log;
  opened.remote_padding = padding;
  run_blocking([this, id, pair = opened.queues->pair, fabric_class = opened.life.fabric_class, peer] {
    return [this, id, connected = pair->connect(peer, fabric_class)] {
      verbs::QueuePairSet::Pair* const life = pairs_->find(id);
      if (life == nullptr) return;
      connected.ok() ? pairs_->connected(*life) : pairs_->fail(*life, connected);
      update_lanes();
    };
  });
  return true;
}

void RdmaSender::choose_carriers() {
  usable_ = 0;
  for (const std::unique_ptr<Path>& path : paths_) path->carriers.clear();
  for (const bool any_class : {false, true}) {
    const PathSet served = usable_;
    for (Lane& lane : lanes_) {
      if (lane.life.state != State::Ready || has_path(served, lane.life.path)) continue;
      if (lane.life.fabric_class != class_ && !any_class) continue;
      paths_[lane.life.path]->carriers.push_back(&lane);
      usable_ |= only_path(lane.life.path);
    }
  }
}

void RdmaSender::destroy_lane(Lane& lane) {
  if (lane.queues != nullptr) (void)poll(lane);
  lane.queues.reset();
  if (!lane.announced) return;
  const uint64_t acknowledged = lane.life.acknowledged;
  WireWriter out;
  out.number(lane.life.id).number(acknowledged);
  for (uint64_t write = acknowledged - std::min<uint64_t>(acknowledged, kLaneReceives); write < acknowledged; ++write)
    out.raw({reinterpret_cast<const char*>(&lane.log->at_write(write)), sizeof(Piece)});
  signal(Signal::Stop, out.take());
}

void RdmaSender::stop_lanes() {
  if (pairs_ == nullptr) return;
  pairs_->park();
  update_lanes();
  staging_ = nullptr;
  waiting_.clear();
  for (size_t path = 0; path < paths_.size(); ++path) {
    paths_[path]->meter.leave();
    set_suspect(path, false);
  }
}

void RdmaSender::stop_detours() {
  for (Lane& lane : lanes_) {
    if (!has_path(ports_.own, lane.life.path)) pairs_->stop(lane.life);
  }
  update_lanes();
}

// A write would use up the retries of a lane whose port is down.
void RdmaSender::send_mail() {
  for (Lane& lane : lanes_) {
    verbs::QueuePairSet::Pair& life = lane.life;
    const bool has_room = lane.mailed <= life.acknowledged && life.posted - life.acknowledged < kLaneWrites;
    if (life.state != State::Ready || !has_room || !ports_.by_path[life.path]->up()) continue;
    signals_.write_mail(lane.log->mail);
    lane.log->at_write(life.posted) = {};
    lane.mailed = life.posted + 1;
    const verbs::abi::Segment from{reinterpret_cast<uintptr_t>(&lane.log->mail), sizeof(Mail),
                                   lane.queues->registered_log->local_key()};
    const uint64_t to = lane.remote_log.address + offsetof(PieceLog, mail);
    (void)note_posted(lane, 0,
                      lane.queues->pair->write({lane.mailed, Immediate::kNoData, from, to, lane.remote_log.key}));
  }
}

void RdmaSender::fail_lane(Lane& lane, const Status& why) {
  pairs_->fail(lane.life, why);
  update_lanes();
}

void RdmaSender::forget(const Lane& lane) {
  const uint32_t id = lane.life.id;
  lanes_.remove_if([id](const Lane& each) { return each.life.id == id; });
  pairs_->forget(id);
}

// Now no write of the lane can arrive any more, so those that have not may take another.
bool RdmaSender::take_stopped(WireReader& in) {
  Lane* const lane = lane_of(in.number<uint32_t>());
  const auto arrived = in.number<uint64_t>();
  const std::string why = in.text();
  if (!in.at_end() || lane == nullptr) return in.at_end();
  verbs::QueuePairSet::Pair& life = lane->life;
  if (arrived > life.posted) return false;
  why.empty() ? pairs_->stop(life) : pairs_->fail(life, Status::remote("at the peer, " + why));
  update_lanes();
  acknowledge(*lane, arrived);
  Path& path = *paths_[life.path];
  for (uint64_t write = life.posted; write-- > life.acknowledged;) {
    const Piece& piece = lane->log->at_write(write);
    detours_->lost(life.path, piece.bytes);
    if (piece.is_data == 0) continue;
    take_back(piece);
    path.bytes_in_flight -= piece.bytes;
    path.meter.flow().rescued_messages.fetch_add(1, std::memory_order_relaxed);
    path.meter.flow().rescued_bytes.fetch_add(piece.bytes, std::memory_order_relaxed);
  }
  if (path.bytes_in_flight == 0) path.meter.lose();
  forget(*lane);
  send_waiting();
  return true;
}

bool RdmaSender::on_signal(Signal signal, WireReader& in) {
  switch (signal) {
    case Signal::Opened: return take_opened(in);
    case Signal::Stopped: return take_stopped(in);
    case Signal::Offer: return take_offer(in);
    case Signal::Staged: return take_staged(in);
    case Signal::Ports: down_at_peer_ = in.number<uint8_t>(); return in.at_end();
    case Signal::Keys: return take_keys(in);
    case Signal::Release: return take_release(in);
    default: return false;
  }
}

Status RdmaSender::ports_of(size_t path) const {
  return has_path(down_at_peer_, path) ? Status::remote("the peer's port is down") : ports_.by_path[path]->status();
}

void RdmaSender::on_turn(uint64_t now) {
  const uint64_t step_ns = std::min(now - std::exchange(turn_at_ns_, now), kLongestTurnNs);
  poll();
  if (!status_.ok()) return;
  for (size_t index = 0; index < paths_.size(); ++index) {
    pairs_->set_port(index, ports_of(index));
    Path& path = *paths_[index];
    if (path.meter.backlogged()) path.meter.sample(now, path.bytes_in_flight, 0, false);
  }
  const bool awaits_peer = std::exchange(lacks_offer_, false) || unreleased_slots_ != 0;
  pairs_->tick(now, {.in_use = awaits_peer || unfinished_ > 0 || arrived_ != arrived_at_turn_,
                     .awaits_peer = awaits_peer || (stuck_ns_ > 0 && control_->is_silent()),
                     .peer_is_silent = control_->is_silent(),
                     .suspect = detours_->suspect(now),
                     .peer_answers = [this] { return control_->answers(); }});
  update_lanes();
  for (auto next = lanes_.begin(); next != lanes_.end();) {
    const Lane& lane = *next++;
    if (lane.life.state == State::Stopped && !lane.announced) forget(lane);
  }
  release_unused_staging(step_ns);
  release_unused_spares();
  check_progress(step_ns);
}

// A silent peer may be paused, or only lack its control network. As under NCCL, it counts as dead when a NIC says so.
bool RdmaSender::is_left_to_nics() const {
  const auto has_failed = [](const Lane& lane) { return lane.life.state == State::Stopped && lane.life.busy(); };
  return control_->waits_like_nccl() && peer_was_silent_ && std::ranges::none_of(lanes_, has_failed) &&
         (usable_ != 0 || !control_->is_unreachable());
}

// Probes also stand still when a paused receiver has run out of receives. And NCCL sends none, so it survives any
// outage that ends before the receiver posts.
bool RdmaSender::may_wait_for_receiver() const {
  const bool is_idle = unfinished_ == 0 && control_->waits_like_nccl() && !control_->may_have_ended();
  return (usable_ != 0 || is_idle) && stuck_ns_ < kLongestPeerPauseNs;
}

// A sender waits for an offer for as long as it has a lane, since the receiver may have nothing to post yet. Without
// one, the receiver's host may have vanished, and nothing else would tell. The same holds for the release of a slot.
void RdmaSender::check_progress(uint64_t step_ns) {
  const bool moved = std::exchange(arrived_at_turn_, arrived_) != arrived_;
  const bool is_cut_off = (usable_ & ~pairs_->troubled()) == 0;
  const bool awaits_release = unreleased_slots_ != 0 && unacknowledged_slots_ == 0;
  const bool can_send = unfinished_ > 0 && !awaits_release;
  const bool waits = can_send || (is_cut_off && (unfinished_ > 0 || awaits_offer_));
  const bool was_silent = std::exchange(peer_was_silent_, control_->is_silent());
  stuck_ns_ = moved || !waits || (was_silent && !peer_was_silent_) ? 0 : stuck_ns_ + step_ns;
  if (stuck_ns_ > kAskPeerNs) (void)control_->answers();
  if (stuck_ns_ == 0 || static_cast<double>(stuck_ns_) <= 1e9 * seconds_to_give_up()) return;
  if (!is_left_to_nics() && (can_send || !may_wait_for_receiver())) give_up();
}

void RdmaSender::give_up() {
  std::string why = "nothing has arrived for " + std::to_string(stuck_ns_ / 1'000'000'000) +
                    " s (THESEUS_HEARTBEAT_TIMEOUT, NCCL_IB_TIMEOUT)";
  if (const Status here = staging_failure(); !here.ok()) why += "; " + here.message();
  if (!spare_failure_.ok()) why += "; " + spare_failure_.message();
  if (peer_was_silent_) why += "; the peer does not answer on the control network";
  if (!remote_.failure.empty()) why += "; at the peer, " + remote_.failure;
  for_paths(first_paths(paths_.size()) & ~(usable_ & ~pairs_->troubled()), [&](size_t path) {
    const Status& failure = pairs_->failure(path);
    why += "; " + describe(path) + ": " + (failure.ok() ? "no answer" : failure.message());
  });
  fail(Status::remote(why));
}

}  // namespace theseus::nccl_net
