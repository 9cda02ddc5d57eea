// The sender's lanes: which are open, when one has failed, and what becomes of its pieces.
#include <algorithm>
#include <cmath>
#include <map>

#include "base/clock.h"
#include "base/env.h"
#include "base/log.h"
#include "net_plugin/paths.h"
#include "net_plugin/rdma/sender.h"
#include "transport/verbs/classes.h"

namespace theseus::nccl_net {
namespace {

constexpr uint64_t kRdmaWindowNs = 2'000'000;
// A longer time between two turns is a pause of the process.
constexpr uint64_t kLongestTurnNs = 200'000'000;
// A lane stands still if it waits this many times longer for a completion than lanes lately have, within these bounds.
constexpr uint64_t kPatiencePerWait = 8;
constexpr uint64_t kMinPatienceNs = 250'000'000;
constexpr uint64_t kFirstPatienceNs = 2'500'000'000;
constexpr uint64_t kMaxPatienceNs = 8'000'000'000;
// Set-up says nothing about the path: it queues behind all other connections for the firmware of both NICs.
constexpr uint64_t kOpeningNs = 30'000'000'000;
// An offer may be lost with its lane, so a sender that waits for one probes its lanes this often.
constexpr uint64_t kProbeNs = 200'000'000;
constexpr uint64_t kUnusedNs = 10'000'000'000;
constexpr uint64_t kMinRetryNs = 100'000'000;
constexpr uint64_t kMaxRetryNs = 2'000'000'000;

std::atomic<uint64_t>& bytes_delivered_by(const verbs::Port* port) {
  static auto& mutex = *new std::mutex;
  static auto& bytes = *new std::map<const verbs::Port*, std::atomic<uint64_t>>;
  const std::lock_guard lock(mutex);
  return bytes[port];
}

// No shorter than a NIC would try by itself.
double seconds_to_give_up() {
  if (settings::ib_timeout() == 0) return INFINITY;
  const double one_try = std::ldexp(4.096e-6, static_cast<int>(settings::ib_timeout()));
  return std::max(settings::heartbeat_timeout(), one_try * static_cast<double>(settings::ib_retry_count() + 1));
}

}  // namespace

void RdmaSender::on_open() {
  const Peer& other = control_->other();
  for (size_t path = 0; path < rails_.size(); ++path) {
    const NicId far_end = other.nics[static_cast<size_t>(rails_[path].peer)];
    paths_.push_back(std::make_unique<Path>(flow_counters(other.host, rails_[path].own, other.host_name, far_end),
                                            bytes_delivered_by(ports_[path])));
  }
  shares_ = std::make_unique<Shares>(paths_.size(), fastest_link(*control_, rails_), kRdmaWindowNs);
  patience_ns_ = kFirstPatienceNs;
  turn_at_ns_ = now_ns();
  (void)priority_.update();
  follow_priority();
}

std::string RdmaSender::describe(size_t path) const {
  const Peer& other = control_->other();
  return "the path from " + ports_[path]->name() + " to " +
         other.rdma.ports[static_cast<size_t>(rails_[path].peer)].name + " of " + other.host_name;
}

RdmaSender::Lane* RdmaSender::lane_of(uint32_t id) {
  const auto lane = std::ranges::find(lanes_, id, &Lane::id);
  return lane == lanes_.end() || lane->state == Lane::State::Stopped ? nullptr : &*lane;
}

// ---- Opening ----

// A connected queue pair keeps its class. Lanes of the old one carry on until those of the new one are ready.
void RdmaSender::follow_priority() {
  class_ = verbs::class_of(priority_.urgency().mark);
  choose_carriers();
  open_lanes();
}

void RdmaSender::open_lanes() {
  for (size_t path = 0; path < paths_.size(); ++path) {
    if ((shares_->wanted() >> path & 1) == 0 || now_ns() < paths_[path]->retry_at_ns) continue;
    if (const Result<verbs::PortAddress> address = ports_[path]->address(); !address.ok()) {
      set_failure(path, address.status());
      continue;
    }
    // One new lane at a time finds out whether a failed path works again.
    const bool failed = !paths_[path]->failure.ok();
    auto open = std::ranges::count_if(lanes_, [&](const Lane& lane) {
      return lane.path == path && lane.fabric_class == class_ &&
             lane.state < (failed ? Lane::State::Ready : Lane::State::Stopped);
    });
    for (; open < (failed ? 1 : settings::ib_queue_pairs()); ++open) open_lane(path);
  }
}

void RdmaSender::open_lane(size_t path) {
  Lane& added = lanes_.emplace_back();
  added.id = ++last_lane_;
  added.path = path;
  added.fabric_class = class_;
  run_blocking([this, id = added.id, path] {
    return [this, id, queues = std::make_shared<Result<LaneQueues>>(make_queues(path))] {
      Lane* const lane = lane_of(id);
      if (lane == nullptr) return;
      if (!queues->ok()) return fail_lane(*lane, queues->status());
      WireWriter out;
      out.number(id).number(static_cast<uint8_t>(lane->path));
      out.number(lane->fabric_class.traffic_class).number(lane->fabric_class.service_level);
      out.number(reinterpret_cast<uint64_t>(table_.get())).number((*queues)->table->remote_key());
      verbs::encode(out, (*queues)->pair->address());
      lane->queues = std::make_unique<LaneQueues>(std::move(**queues));
      lane->announced = true;
      signal(Signal::Open, out.take());
    };
  });
}

bool RdmaSender::take_opened(WireReader& in) {
  const Lane* const opened = lane_of(in.number<uint32_t>());
  const verbs::PairAddress peer = verbs::decode_pair_address(in);
  if (!in.at_end() || opened == nullptr) return in.at_end();
  if (opened->queues == nullptr || opened->state != Lane::State::Opening) return false;
  run_blocking([this, id = opened->id, pair = opened->queues->pair, fabric_class = opened->fabric_class, peer] {
    return [this, id, connected = pair->connect(peer, fabric_class)] {
      Lane* const lane = lane_of(id);
      if (lane == nullptr) return;
      if (!connected.ok()) return fail_lane(*lane, connected);
      lane->state = Lane::State::Probing;
      lane->still_ns = 0;
      probe(*lane);
    };
  });
  return true;
}

void RdmaSender::probe(Lane& lane) { (void)write(lane, {}, {lane.posted + 1}); }

void RdmaSender::begin_to_use(Lane& lane) {
  lane.state = Lane::State::Ready;
  set_failure(lane.path, {});
  choose_carriers();
}

void RdmaSender::choose_carriers() {
  usable_ = 0;
  for (const std::unique_ptr<Path>& path : paths_) path->carriers.clear();
  for (const bool any_class : {false, true}) {
    const PathSet served = usable_;
    for (Lane& lane : lanes_) {
      if (lane.state != Lane::State::Ready || (served >> lane.path & 1) != 0) continue;
      if (lane.fabric_class != class_ && !any_class) continue;
      paths_[lane.path]->carriers.push_back(&lane);
      usable_ |= PathSet{1} << lane.path;
    }
  }
}

// ---- Stopping ----

void RdmaSender::stop(Lane& lane) {
  if (lane.state == Lane::State::Stopped) return;
  if (lane.queues != nullptr) (void)poll(lane);
  lane.queues.reset();
  lane.state = Lane::State::Stopped;
  choose_carriers();
  if (!lane.announced) return;
  WireWriter out;
  out.number(lane.id).number(lane.acknowledged);
  for (uint64_t index = lane.acknowledged - std::min<uint64_t>(lane.acknowledged, kLaneReceives);
       index < lane.acknowledged; ++index) {
    out.number(lane.write(index).id.value).number(lane.write(index).bytes);
  }
  signal(Signal::Stop, out.take());
}

void RdmaSender::stop_lanes() {
  for (Lane& lane : lanes_) stop(lane);
  for (const std::unique_ptr<Path>& path : paths_) {
    path->meter.leave();
    if (!std::exchange(path->failure, {}).ok()) path->meter.flow().suspect.fetch_sub(1, std::memory_order_relaxed);
  }
}

void RdmaSender::fail_lane(Lane& lane, const Status& why) {
  // Where NCCL has joined NICs of two rails, other paths share one of them, and must prove themselves anew.
  const RailPair ends = rails_[lane.path];
  for (Lane& other : lanes_) {
    if (lane.state != Lane::State::Ready || other.state != Lane::State::Ready || other.path == lane.path) continue;
    if (rails_[other.path].own != ends.own && rails_[other.path].peer != ends.peer) continue;
    other.state = Lane::State::Probing;
    probe(other);
  }
  stop(lane);
  set_failure(lane.path, why.ok() ? Status::remote("the port was down") : why);
  open_lanes();
}

void RdmaSender::set_failure(size_t index, const Status& why) {
  Path& path = *paths_[index];
  if (why.ok() != path.failure.ok()) {
    THESEUS_INFO(kLogNet, "%s %s%s", describe(index).c_str(),
                 why.ok() ? "works again" : "has failed: ", why.message().c_str());
    std::atomic<uint32_t>& suspect = path.meter.flow().suspect;
    why.ok() ? suspect.fetch_sub(1, std::memory_order_relaxed) : suspect.fetch_add(1, std::memory_order_relaxed);
  }
  path.backoff_ns = path.failure.ok() ? kMinRetryNs : std::min(2 * path.backoff_ns, kMaxRetryNs);
  path.retry_at_ns = why.ok() ? 0 : now_ns() + path.backoff_ns;
  path.failure = why;
  if (index == 0 && !why.ok()) shares_->spill();
}

// Now no write of the lane can arrive any more, so those that have not may take another.
bool RdmaSender::take_stopped(WireReader& in) {
  const auto lane = std::ranges::find(lanes_, in.number<uint32_t>(), &Lane::id);
  const auto arrived = in.number<uint64_t>();
  const std::string why = in.text();
  if (!in.at_end() || lane == lanes_.end()) return in.at_end();
  if (arrived > lane->posted) return false;
  if (!why.empty() && lane->state != Lane::State::Stopped) fail_lane(*lane, Status::remote("at the peer, " + why));
  stop(*lane);
  acknowledge(*lane, arrived);
  Path& path = *paths_[lane->path];
  for (uint64_t index = lane->acknowledged; index < lane->posted; ++index) {
    const Piece& piece = lane->write(index);
    if (piece.id.is_probe()) continue;
    waiting_.push_back(piece);
    ++path.settled;
    path.bytes_in_flight -= piece.bytes;
    path.meter.flow().rescued_messages.fetch_add(1, std::memory_order_relaxed);
    path.meter.flow().rescued_bytes.fetch_add(piece.bytes, std::memory_order_relaxed);
  }
  if (path.posted == path.settled) path.meter.lose();
  lanes_.erase(lane);
  send_waiting();
  return true;
}

bool RdmaSender::on_signal(Signal signal, WireReader& in) {
  switch (signal) {
    case Signal::Opened: return take_opened(in);
    case Signal::Stopped: return take_stopped(in);
    case Signal::Offer: return take_offer(in);
    default: return false;
  }
}

// ---- Turns ----

void RdmaSender::on_turn(uint64_t now) {
  const uint64_t step_ns = std::min(now - std::exchange(turn_at_ns_, now), kLongestTurnNs);
  poll();
  for (Lane& lane : lanes_) {
    if (lane.state == Lane::State::Stopped) continue;
    time_lane(lane, step_ns);
    check_lane(lane);
  }
  lanes_.remove_if([](const Lane& lane) { return lane.state == Lane::State::Stopped && !lane.announced; });
  for (const std::unique_ptr<Path>& path : paths_) {
    if (path->meter.backlogged()) path->meter.sample(now, path->bytes_in_flight, 0, false);
  }
  const bool in_use = std::exchange(lacks_offer_, false) || unfinished_ > 0 || finished_ != finished_at_turn_;
  idle_ns_ = in_use ? 0 : idle_ns_ + step_ns;
  if (idle_ns_ < kUnusedNs) open_lanes();
  check_progress(step_ns);
}

void RdmaSender::time_lane(Lane& lane, uint64_t step_ns) {
  const bool busy = lane.posted != lane.acknowledged;
  const bool moved = std::exchange(lane.acknowledged_at_turn, lane.acknowledged) != lane.acknowledged;
  const bool was_busy = std::exchange(lane.was_busy, busy);
  if (moved && finished_ != finished_at_turn_) {
    const uint64_t waited_ns = was_busy ? lane.still_ns : 0;
    patience_ns_ = std::clamp(std::max(kPatiencePerWait * waited_ns, patience_ns_ - patience_ns_ / 8), kMinPatienceNs,
                              kMaxPatienceNs);
  }
  lane.still_ns = moved || busy != was_busy ? 0 : lane.still_ns + step_ns;
  lane.unused_ns = std::exchange(lane.carried, false) ? 0 : lane.unused_ns + step_ns;
}

void RdmaSender::check_lane(Lane& lane) {
  const verbs::Port& port = *ports_[lane.path];
  if (!port.up()) return fail_lane(lane, port.address().status());
  if (lane.state == Lane::State::Opening) {
    if (lane.still_ns > kOpeningNs) fail_lane(lane, Status::remote("a queue pair was not set up in time"));
    return;
  }
  if (lane.posted == lane.acknowledged) {
    const bool needed = (shares_->wanted() >> lane.path & 1) != 0 && lane.fabric_class == class_;
    if (!needed && lane.unused_ns > kUnusedNs) return stop(lane);
    if (lacks_offer_ && lane.still_ns > kProbeNs) probe(lane);
    return;
  }
  if (lane.still_ns <= std::max(patience_ns_, lane.state == Lane::State::Probing ? kFirstPatienceNs : 0)) return;
  if (lane.state == Lane::State::Ready) {
    // Without another path, the NIC's own retries are the best hope.
    if ((usable_ & ~(PathSet{1} << lane.path)) == 0) return shares_->spill();
    patience_ns_ = std::min(2 * patience_ns_, kMaxPatienceNs);  // all paths may be merely slow
  }
  fail_lane(lane, Status::remote("nothing comes through; check that the two ports reach each other (ib_write_bw)"));
}

// A sender waits for an offer for as long as it has a lane, since the receiver may have nothing to post yet. Without
// one, the receiver's host may have vanished, and nothing else would tell.
void RdmaSender::check_progress(uint64_t step_ns) {
  const bool moved = std::exchange(finished_at_turn_, finished_) != finished_;
  const bool waits = unfinished_ > 0 || (awaits_offer_ && usable_ == 0);
  stuck_ns_ = moved || !waits ? 0 : stuck_ns_ + step_ns;
  if (stuck_ns_ == 0 || static_cast<double>(stuck_ns_) <= 1e9 * seconds_to_give_up()) return;
  std::string why = "nothing has arrived for " + std::to_string(stuck_ns_ / 1'000'000'000) +
                    " s (THESEUS_HEARTBEAT_TIMEOUT, NCCL_IB_TIMEOUT)";
  for (size_t path = 0; path < paths_.size(); ++path) {
    const Status& failure = paths_[path]->failure;
    why += "; " + describe(path) + ": " + (failure.ok() ? "no answer" : failure.message());
  }
  fail(Status::remote(why));
}

}  // namespace theseus::nccl_net
