#include "net_plugin/rdma/sender.h"

#include <algorithm>
#include <cstring>

#include "base/clock.h"

namespace theseus::nccl_net {
namespace {

// A longer message is divided block by block, so that all paths carry it at once, by their latest shares.
constexpr uint32_t kLongestDivided = 1 << 20;

}  // namespace

inline bool RdmaSender::is_offered(uint32_t number) const {
  const Offer& offer = table_->offers[number % kSlots];
  return __atomic_load_n(&offer.number, __ATOMIC_ACQUIRE) == number && offer.checksum == offer.expected_checksum();
}

// The number of the message that a send with this tag would be. Receives are served in order.
inline std::optional<uint32_t> RdmaSender::find_offer(int tag) {
  if (!is_offered(next_)) return std::nullopt;
  const uint32_t group = std::min<uint32_t>(table_->offers[next_ % kSlots].group, kMaxGrouped);
  for (uint32_t index = 0; index < group; ++index) {
    if ((matched_ >> index & 1) != 0) continue;
    if (index > 0 && !is_offered(next_ + index)) break;
    if (table_->offers[(next_ + index) % kSlots].tag == tag) return next_ + index;
  }
  return std::nullopt;
}

Result<Request*> RdmaSender::post(std::span<const Buffer> buffers) {
  const Buffer& buffer = buffers.front();
  const std::lock_guard lock(mutex_);
  // Padding and staged pieces outlast their requests.
  if (wanted_ != ports_.own && unfinished_ == 0 && status_.ok()) [[unlikely]]
    poll();
  if (!status_.ok()) return status_;
  const std::optional<uint32_t> number = find_offer(buffer.tag);
  awaits_offer_ = !number.has_value();
  lacks_offer_ |= awaits_offer_;
  if (!number.has_value() || sends_[*number % kSlots].taken) return nullptr;
  Send& send = sends_[*number % kSlots];
  const Offer& offer = table_->offers[*number % kSlots];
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
  send.address = reinterpret_cast<uintptr_t>(buffer.data);
  send.bytes = static_cast<uint32_t>(buffer.bytes);
  send.missing = std::max(send.bytes, 1U);
  ++unfinished_;
  matched_ |= 1U << (*number - next_);
  if (const uint32_t group = table_->offers[next_ % kSlots].group; matched_ + 1 == 1U << std::min(group, kMaxGrouped)) {
    next_ += group;
    matched_ = 0;
  }
  if (priority_.update()) [[unlikely]]
    follow_priority();
  const Piece whole = Piece::of(*number, send.bytes);
  const bool is_plain = wanted_ == only_path(0) && !splits_ && has_path(send.region->direct & offer.direct, 0);
  if (is_plain && waiting_.empty() && send_on(0, whole)) return &send;
  waiting_.push_back({whole});
  send_waiting();
  return &send;
}

void RdmaSender::send_waiting() {
  while (!waiting_.empty()) {
    const PathSet paths = paths_for(waiting_.front().piece);
    if (paths == 0) return;
    if (!has_path(paths, waiting_.front().path)) divide_first(paths);
    Part next = waiting_.front();
    next.piece.bytes = std::min(next.piece.bytes, next.longest_write);
    if (!(is_direct(next) ? send_on(next.path, next.piece) : stage(next))) return;
    Piece& rest = waiting_.front().piece;
    rest = rest.part(next.piece.bytes, rest.bytes - next.piece.bytes);
    if (rest.bytes == 0) waiting_.pop_front();
  }
}

// Gives paths to the first bytes that wait.
void RdmaSender::divide_first(PathSet paths) {
  const Piece piece = waiting_.front().piece;
  waiting_.pop_front();
  if (piece.bytes == 0) return waiting_.push_front({piece, detours_->pick(0, paths)});
  uint32_t end = detours_->active() ? std::min(piece.bytes, kLongestDivided) : piece.bytes;
  if (end < piece.bytes) waiting_.push_front({piece.part(end, piece.bytes - end)});
  const Detours::Parts parts = detours_->divide(end, paths);
  for (size_t path = kMaxPaths; path-- > 0; end -= parts[path]) {
    if (parts[path] == 0) continue;
    const size_t row = kLineBytes * (splits_ ? paths_[path]->carriers.size() : 1);
    const auto longest_write = static_cast<uint32_t>((parts[path] + row - 1) / row * kLineBytes);
    waiting_.push_front({piece.part(end - parts[path], parts[path]), path, longest_write});
  }
}

inline RdmaSender::Lane* RdmaSender::lane_with_room(size_t index) {
  Path& path = *paths_[index];
  if (path.carriers.empty()) return nullptr;
  if (++path.next_carrier >= path.carriers.size()) path.next_carrier = 0;
  Lane* const lane = path.carriers[path.next_carrier];
  return lane->life.posted - lane->life.acknowledged < kLaneWrites ? lane : nullptr;
}

// False if the path has no lane with room.
bool RdmaSender::send_on(size_t index, const Piece& piece) {
  Lane* const lane = lane_with_room(index);
  if (lane == nullptr) return false;
  const Send& send = sends_[piece.slot()];
  const Offer& offer = table_->offers[piece.slot()];
  const uint64_t number = lane->life.posted;
  const Piece& logged = lane->log->at_write(number) = piece;
  verbs::Write data{number + 1,
                    Immediate::of_whole(piece),
                    {send.address + piece.offset, piece.bytes, send.region->keys[index]},
                    offer.address + piece.offset,
                    offer.keys[index]};
  if (has_path(send.region->spared, index)) [[unlikely]]
    data.from.key = send.region->registrations[index]->local_key();
  if (has_path(offer.spare, index)) [[unlikely]]
    data.remote_key = spare_keys_of(offer).keys[index];
  if (piece.from_staging != 0)
    data.from = {staging_->address(piece.staging_slot), piece.bytes, staging_->registration(index).local_key()};
  if (piece.to_staging != 0) {
    data.to = remote_.address + uint64_t{piece.staging_slot} * remote_.slot_bytes;
    data.remote_key = remote_.keys[index];
  }
  const bool is_whole =
      piece.bytes == piece.message_bytes && piece.bytes <= Immediate::kLongestWhole && piece.to_staging == 0;
  verbs::QueuePair& pair = *lane->queues->pair;
  const auto write_twice = [&] {
    data.notifies = data.signalled = false;
    if (is_whole) return pair.write(data, {data.id, data.immediate});
    return pair.write(data,
                      {data.id,
                       Immediate::kDescribed,
                       {reinterpret_cast<uintptr_t>(&logged), sizeof(Piece), lane->queues->registered_log->local_key()},
                       lane->remote_log.address + number % PieceLog::kEntries * sizeof(Piece),
                       lane->remote_log.key});
  };
  if (!note_posted(*lane, piece.bytes,
                   is_whole && piece.bytes <= longest_single_write_ ? pair.write(data) : write_twice()))
    return false;
  lane->life.carried = true;
  Path& path = *paths_[index];
  path.bytes_in_flight += piece.bytes;
  path.meter.handed_over(piece.bytes, 1);
  return true;
}

void RdmaSender::send_padding() {
  const std::span<uint8_t> zeros = padding_memory(/*receives=*/false);
  while (const std::optional<size_t> path = detours_->needs_padding()) {
    Lane* const lane = lane_with_room(*path);
    if (lane == nullptr) return;
    const auto bytes = static_cast<uint32_t>(std::min<uint64_t>(zeros.size(), detours_->in_flight(0)));
    lane->log->at_write(lane->life.posted) = {.bytes = bytes};
    const verbs::abi::Segment from{reinterpret_cast<uintptr_t>(zeros.data()), bytes,
                                   lane->queues->padding->local_key()};
    const auto [address, key] = lane->remote_padding;
    (void)note_posted(*lane, bytes,
                      lane->queues->pair->write({lane->life.posted + 1, Immediate::kNoData, from, address, key}));
  }
}

bool RdmaSender::note_posted(Lane& lane, uint32_t bytes, const Status& posted) {
  if (!posted.ok()) [[unlikely]] {
    fail_lane(lane, posted);
    return false;
  }
  ++lane.life.posted;
  const size_t path = lane.life.path;
  detours_->posted(path, bytes);
  if (detours_->in_flight(path) == bytes) detours_->skip(path, now_ns());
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
  const bool is_watched = unfinished_ > 0;  // else NCCL has not been calling
  PathSet busy = 0;
  for (Lane& lane : lanes_) {
    if (!lane.life.busy() || lane.queues == nullptr) continue;
    if (detours_->in_flight(lane.life.path) > 0) busy |= only_path(lane.life.path);
    if (const Status polled = poll(lane); !polled.ok()) {
      fail_lane(lane, polled);
    } else if (lane.life.state == State::Probing && !lane.life.busy()) {
      pairs_->drained(lane.life);
      update_lanes();
    }
  }
  for_paths(busy, [&](size_t path) { measure(path, now, is_watched); });
  if (staging_ != nullptr || unreleased_slots_ != 0) poll_staging(now);
  detours_->review(now, unfinished_ > 0 || unreleased_slots_ != 0);
  if (detoured_) for_paths(detours_->take_gains(), [&](size_t path) { ++paths_[path]->meter.flow().detour_gains; });
  if (detours_->wanted() != wanted_ || detours_->active() != detoured_) update_lanes();
  if (!waiting_.empty()) send_waiting();
  if (wanted_ != ports_.own) send_padding();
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
  verbs::QueuePairSet::Pair& life = lane.life;
  for (; life.acknowledged < writes; ++life.acknowledged) {
    const Piece& piece = lane.log->at_write(life.acknowledged);
    detours_->delivered(life.path, piece.bytes);
    if (piece.is_data == 0) continue;
    if (piece.is_staged()) unacknowledged_slots_ &= ~only_slot(piece.staging_slot);
    uint32_t& missing = sends_[piece.slot()].missing;
    missing -= std::max(piece.bytes, 1U);
    if (missing == 0) --unfinished_;
    ++arrived_;
    paths_[life.path]->bytes_in_flight -= piece.bytes;
  }
}

inline void RdmaSender::measure(size_t index, uint64_t now, bool is_watched) {
  is_watched ? detours_->look(index, now) : detours_->skip(index, now);
  Path& path = *paths_[index];
  if (path.meter.handed() - path.meter.acknowledged() != path.bytes_in_flight)
    path.meter.sample(now, path.bytes_in_flight, 0, false);
  if (path.bytes_in_flight >= kSmallestDivided && !path.meter.backlogged()) path.meter.begin_backlog(now);
}

// One that is repeated may come after its message was sent.
bool RdmaSender::take_offer(WireReader& in) {
  Offer offer;
  if (in.left() != sizeof offer) return false;
  std::memcpy(&offer, in.raw(sizeof offer).data(), sizeof offer);
  if (offer.number - next_ < kSlots) table_->offers[offer.number % kSlots] = offer;
  return true;
}

const RdmaSender::SpareKeys& RdmaSender::spare_keys_of(const Offer& offer) const {
  static constexpr SpareKeys kNone{0, {}};
  const auto found = offer.spare == 0 ? spare_keys_.end() : spare_keys_.find(offer.keys[lowest_path(offer.spare)]);
  return found == spare_keys_.end() ? kNone : found->second;
}

void RdmaSender::ask_for_spares() {
  if (wants_spares_) return;
  want_spares();
  signal(Signal::Spare, WireWriter().number(true).take());
}

// A lane that is no longer listed is destroyed at both ends.
void RdmaSender::release_unused_spares() {
  const auto is_detour = [this](const Lane& lane) { return !has_path(ports_.own, lane.life.path); };
  if (!wants_spares_ || detours_->active() || !waiting_.empty() || std::ranges::any_of(lanes_, is_detour)) return;
  release_spares();
  for (auto& [id, known] : spare_keys_) known.paths &= ports_.own;
  signal(Signal::Spare, WireWriter().number(false).take());
}

bool RdmaSender::take_keys(WireReader& in) {
  const auto id = in.number<uint32_t>();
  SpareKeys& known = spare_keys_[id];
  known.paths = in.number<uint8_t>();
  for_paths(known.paths, [&](size_t path) { known.keys[path] = in.number<uint32_t>(); });
  if (known.paths == 0) spare_keys_.erase(id);
  return in.at_end();
}

// NCCL does this when it aborts.
void RdmaSender::on_deregister(const Region& region) {
  if (std::ranges::any_of(sends_, [&](const Send& send) { return send.missing > 0 && send.region == &region; }))
    fail(Status::usage("a buffer was deregistered while it was being sent"));
}

}  // namespace theseus::nccl_net
