#include "net_plugin/rdma/sender.h"

#include <algorithm>
#include <cstring>

#include "base/clock.h"
#include "base/log.h"

namespace theseus::nccl_net {

bool RdmaSender::is_offered(uint32_t number) const {
  const Offer& offer = (*table_)[number % kSlots];
  return __atomic_load_n(&offer.number, __ATOMIC_ACQUIRE) == number && offer.checksum == offer.expected_checksum();
}

// The number of the message that a send with this tag would be. Receives are served in order.
std::optional<uint32_t> RdmaSender::find_offer(int tag) {
  if (!is_offered(next_)) return std::nullopt;
  const uint32_t group = std::min<uint32_t>((*table_)[next_ % kSlots].group, kMaxGrouped);
  for (uint32_t index = 0; index < group; ++index) {
    if ((matched_ >> index & 1) != 0) continue;
    if (index > 0 && !is_offered(next_ + index)) break;
    if ((*table_)[(next_ + index) % kSlots].tag == tag) return next_ + index;
  }
  return std::nullopt;
}

Result<Request*> RdmaSender::post(std::span<const Buffer> buffers) {
  const Buffer& buffer = buffers.front();
  const std::lock_guard lock(mutex_);
  if (!status_.ok()) return status_;
  const std::optional<uint32_t> number = find_offer(buffer.tag);
  awaits_offer_ = !number.has_value();
  lacks_offer_ |= awaits_offer_;
  if (!number.has_value() || sends_[*number % kSlots].taken) return nullptr;
  Send& send = sends_[*number % kSlots];
  const Offer& offer = (*table_)[*number % kSlots];
  if (buffer.bytes > offer.capacity) [[unlikely]] {
    fail(does_not_fit(buffer.bytes, offer.capacity));
    return status_;
  }
  send.region = static_cast<const Region*>(buffer.region);
  if (send.region == nullptr) [[unlikely]] {
    const Result<const Region*> made = region_of(buffer, send.own_region);
    if (!made.ok()) return made.status();
    send.region = *made;
  }
  send.end = this;
  send.taken = true;
  send.data = static_cast<const uint8_t*>(buffer.data);
  send.bytes = static_cast<uint32_t>(buffer.bytes);
  send.paths = send.region->paths & offer.paths;
  matched_ |= 1U << (*number - next_);
  if (const uint32_t group = (*table_)[next_ % kSlots].group; matched_ + 1 == 1U << std::min(group, kMaxGrouped)) {
    next_ += group;
    matched_ = 0;
  }
  if (priority_.update()) [[unlikely]]
    follow_priority();
  if (shares_->wanted() != kOwnPath && send.bytes >= kSmallestDivided && (usable_ & send.paths) != 0) {
    send_divided(*number, send);
    return &send;
  }
  send.missing = 1;
  ++unfinished_;
  const Piece whole{PieceId::of(*number, 0, 1), 0, send.bytes};
  if (shares_->wanted() == kOwnPath && waiting_.empty() && send_on(0, whole)) return &send;
  waiting_.push_back(whole);
  send_waiting();
  return &send;
}

void RdmaSender::send_divided(uint32_t number, Send& send) {
  const Shares::Parts parts = shares_->divide(send.bytes, usable_ & send.paths);
  const auto pieces = static_cast<uint32_t>(kMaxPaths - static_cast<size_t>(std::ranges::count(parts, 0U)));
  send.missing = pieces;
  unfinished_ += pieces;
  for (uint32_t path = 0, index = 0, offset = 0; index < pieces; offset += parts[path++]) {
    if (parts[path] == 0) continue;
    const Piece piece{PieceId::of(number, index++, pieces), offset, parts[path]};
    if (!send_on(path, piece)) waiting_.push_back(piece);
  }
}

void RdmaSender::send_waiting() {
  for (; !waiting_.empty(); waiting_.pop_front()) {
    const Piece& piece = waiting_.front();
    const PathSet paths = usable_ & sends_[piece.id.slot()].paths;
    if (paths == 0 || !send_on(shares_->pick(piece.bytes, paths), piece)) return;
  }
}

// False if the path has no lane with room.
bool RdmaSender::send_on(size_t index, const Piece& piece) {
  Path& path = *paths_[index];
  if (path.carriers.empty()) return false;
  if (++path.next_carrier >= path.carriers.size()) path.next_carrier = 0;
  Lane& lane = *path.carriers[path.next_carrier];
  const Send& send = sends_[piece.id.slot()];
  const Offer& offer = (*table_)[piece.id.slot()];
  const verbs::abi::Segment from{reinterpret_cast<uintptr_t>(send.data) + piece.offset, piece.bytes,
                                 send.region->keys[index]};
  if (!write(lane, piece, {lane.posted + 1, piece.id.value, from, offer.address + piece.offset, offer.keys[index]}))
    return false;
  lane.carried = true;
  path.bytes_in_flight += piece.bytes;
  path.meter.handed_over(piece.bytes, 1);
  if (path.posted++ == path.settled) {
    path.looked_at_ns = now_ns();
    path.posted_at_look = path.posted;
    path.nic_bytes_at_look = path.nic_bytes.load(std::memory_order_relaxed);
    ++shares_->usage(index).starts;
  }
  return true;
}

bool RdmaSender::write(Lane& lane, const Piece& piece, const verbs::Write& write) {
  if (lane.posted - lane.acknowledged == kLaneWrites) return false;
  if (const Status posted = lane.queues->pair->write(write); !posted.ok()) {
    fail_lane(lane, posted);
    return false;
  }
  lane.write(lane.posted++) = piece;
  return true;
}

Result<bool> RdmaSender::test(Request& request, int* sizes) {
  auto& send = static_cast<Send&>(request);
  const std::lock_guard lock(mutex_);
  if (send.missing > 0 && status_.ok()) poll();
  if (send.missing > 0) return status_.ok() ? Result<bool>(false) : status_;
  if (sizes != nullptr) *sizes = static_cast<int>(send.bytes);
  send.taken = false;
  send.own_region = nullptr;
  return true;
}

// The clock is read first, so what is still in flight afterwards was so at that time.
void RdmaSender::poll() {
  const uint64_t now = now_ns();
  PathSet busy = 0;
  for (Lane& lane : lanes_) {
    if (lane.posted == lane.acknowledged || lane.queues == nullptr) continue;
    if (const Path& path = *paths_[lane.path]; path.posted != path.settled) busy |= PathSet{1} << lane.path;
    if (const Status polled = poll(lane); !polled.ok()) {
      fail_lane(lane, polled);
    } else if (lane.state == Lane::State::Probing && lane.acknowledged == lane.posted) {
      begin_to_use(lane);
    }
  }
  for (; busy != 0; busy &= busy - 1) measure(static_cast<size_t>(std::countr_zero(busy)), now);
  if (shares_->review_due(now)) review_shares(now);
  if (!waiting_.empty()) send_waiting();
}

Status RdmaSender::poll(Lane& lane) {
  verbs::abi::Completion room[16];
  for (size_t count = std::size(room); count == std::size(room);) {
    const std::span<verbs::abi::Completion> completions = lane.queues->completions->poll(room);
    count = completions.size();
    for (const verbs::abi::Completion& completion : completions) {
      if (completion.status != 0) return verbs::failure_of(completion);
      acknowledge(lane, completion.id);
    }
  }
  return {};
}

// The lane's first `writes` have arrived.
void RdmaSender::acknowledge(Lane& lane, uint64_t writes) {
  Path& path = *paths_[lane.path];
  for (; lane.acknowledged < writes; ++lane.acknowledged) {
    const Piece& piece = lane.write(lane.acknowledged);
    if (piece.id.is_probe()) continue;
    Send& send = sends_[piece.id.slot()];
    --send.missing;
    --unfinished_;
    ++finished_;
    ++path.settled;
    path.bytes_in_flight -= piece.bytes;
    path.nic_bytes.fetch_add(piece.bytes, std::memory_order_relaxed);
    if (send.bytes >= kSmallestDivided) ++shares_->usage(lane.path).parts;
  }
}

void RdmaSender::measure(size_t index, uint64_t now) {
  Path& path = *paths_[index];
  Usage& usage = shares_->usage(index);
  const uint64_t before = std::exchange(path.looked_at_ns, now);
  const uint64_t nic_bytes = path.nic_bytes.load(std::memory_order_relaxed);
  usage.bytes += nic_bytes - std::exchange(path.nic_bytes_at_look, nic_bytes);
  usage.busy_ns += now - before;
  if (path.settled < std::exchange(path.posted_at_look, path.posted)) {
    usage.sure_ns += now - before;
    if (path.bytes_in_flight >= kSmallestDivided) path.meter.begin_backlog(before);
  }
  if (path.meter.handed() - path.meter.acknowledged() != path.bytes_in_flight)
    path.meter.sample(now, path.bytes_in_flight, 0, false);
}

void RdmaSender::review_shares(uint64_t now) {
  const PathSet wanted = shares_->wanted();
  const bool spilled = shares_->spilling();
  shares_->review(now, usable_);
  if (shares_->wanted() != wanted) open_lanes();
  if (shares_->spilling() == spilled) return;
  THESEUS_INFO(kLogNet, "%s %s", describe(0).c_str(),
               spilled ? "carries its connection alone again" : "is slow, so other NICs share its messages");
}

// One that is repeated may come after its message was sent.
bool RdmaSender::take_offer(WireReader& in) {
  Offer offer;
  if (in.left() != sizeof offer) return false;
  std::memcpy(&offer, in.raw(sizeof offer).data(), sizeof offer);
  if (offer.number - next_ < kSlots) (*table_)[offer.number % kSlots] = offer;
  return true;
}

// NCCL does this when it aborts.
void RdmaSender::on_deregister(const Region& region) {
  if (std::ranges::any_of(sends_, [&](const Send& send) { return send.missing > 0 && send.region == &region; }))
    fail(Status::usage("a buffer was deregistered while it was being sent"));
}

}  // namespace theseus::nccl_net
