#include "net_plugin/rdma/receiver.h"

#include <algorithm>
#include <cstring>

#include "base/env.h"

namespace theseus::nccl_net {
namespace {

constexpr uint64_t kRepostedAtOnce = 16;
constexpr uint64_t kOffersPerCompletion = 32;
constexpr size_t kMaxOpenLanes = 8192;

}  // namespace

void RdmaReceiver::on_open() {
  inlines_ = settings::ib_inline();
  flushes_are_off_ = settings::gdr_flush_disable();
}

Result<Request*> RdmaReceiver::post(std::span<const Buffer> buffers) {
  const std::lock_guard lock(mutex_);
  // A probe may have shown a lane since the last turn, which spares the offer the control session.
  if (!status_.ok() || offer_lane_ == nullptr) [[unlikely]] {
    poll();
    if (!status_.ok()) return has_ended() ? status_ : Result<Request*>(nullptr);
  }
  const uint32_t first = next_;
  const auto count = static_cast<uint32_t>(buffers.size());
  for (uint32_t index = 0; index < count; ++index) {
    const Buffer& buffer = buffers[index];
    Slot& slot = slots_[(first + index) % kSlots];
    if (slot.taken) return nullptr;
    const auto* region = static_cast<const Region*>(buffer.region);
    if (region == nullptr) [[unlikely]] {
      const Result<const Region*> made = region_of(buffer, slot.own_region);
      if (!made.ok()) return made.status();
      region = *made;
    }
    slot.region = region;
    Offer& offer = table_->offers[(first + index) % kSlots];
    offer = {first + index,
             buffer.tag,
             reinterpret_cast<uintptr_t>(buffer.data),
             static_cast<uint32_t>(std::min(buffer.bytes, kMaxMessageBytes)),
             static_cast<uint8_t>(count),
             static_cast<uint8_t>(region->spare),
             static_cast<uint8_t>(region->direct),
             static_cast<uint8_t>(region->staged),
             region->keys,
             0};
    offer.checksum = offer.expected_checksum();
  }
  for (uint32_t index = 0; index < count; ++index) {
    Slot& slot = slots_[(first + index) % kSlots];
    slot.end = this;
    slot.taken = true;
    slot.complete = false;
    slot.arrived = 0;
    slot.bytes = 0;
  }
  next_ += count;
  const uint32_t before_wrap = std::min(count, kSlots - first % kSlots);
  send_offers(first % kSlots, before_wrap);
  if (before_wrap < count) send_offers(0, count - before_wrap);
  return &slots_[first % kSlots];
}

[[gnu::always_inline]] inline void RdmaReceiver::send_offers(uint32_t first, uint32_t count) {
  const uint32_t lane = write_table(offer_lane_, &table_->offers[first], count * uint32_t{sizeof(Offer)});
  for (uint32_t slot = first; slot < first + count; ++slot) {
    slots_[slot].offered_on = lane;
    if (lane == 0) [[unlikely]]
      signal_offer(slot);
  }
}

// Copies a part of this end's table to the sender's. Returns the lane, or 0 if there is none with room.
uint32_t RdmaReceiver::write_table(Lane* lane, const void* entry, uint32_t bytes) {
  if (lane == nullptr || lane->offers - lane->offers_done == kLaneWrites) return 0;
  ++lane->offers;
  const auto from = reinterpret_cast<uintptr_t>(entry);
  const Status posted =
      lane->queues->pair->write({.id = lane->offers,
                                 .from = {from, bytes, lane->queues->table->local_key()},
                                 .to = lane->table.address + (from - reinterpret_cast<uintptr_t>(table_.get())),
                                 .remote_key = lane->table.key,
                                 .notifies = false,
                                 .signalled = lane->offers % kOffersPerCompletion == 0 || entry == &table_->mail,
                                 .is_inline = inlines_ && bytes <= sizeof(Offer)});
  if (!posted.ok()) stop(*lane, posted);
  return lane->id;
}

void RdmaReceiver::signal_offer(uint32_t slot) {
  slots_[slot].offered_on = 0;
  signal(Signal::Offer, std::string(reinterpret_cast<const char*>(&table_->offers[slot]), sizeof(Offer)));
}

inline bool RdmaReceiver::is_complete(uint32_t first) const {
  for (uint32_t index = 0; index < table_->offers[first].group; ++index) {
    if (!slots_[(first + index) % kSlots].complete) return false;
  }
  return true;
}

Result<bool> RdmaReceiver::test(Request& request, int* sizes) {
  const std::lock_guard lock(mutex_);
  if (static_cast<Posted&>(request).is_flush) {
    auto& own = static_cast<Flush&>(request);
    if (!flushes_.is_done(own.ticket)) return false;
    flushed_.splice(flushed_.end(), flushing_,
                    std::ranges::find_if(flushing_, [&own](const Flush& each) { return &each == &own; }));
    return true;
  }
  const auto first = static_cast<uint32_t>(&static_cast<Slot&>(request) - slots_.data());
  if (!is_complete(first)) {
    poll();
    if (!is_complete(first)) return has_ended() ? status_ : Result<bool>(false);
  }
  for (uint32_t index = 0; index < table_->offers[first].group; ++index) {
    Slot& slot = slots_[(first + index) % kSlots];
    if (sizes != nullptr) sizes[index] = static_cast<int>(slot.bytes);
    slot.taken = false;
    slot.own_region = nullptr;
  }
  return true;
}

// One read covers all that its NIC has written to the GPU.
Result<Request*> RdmaReceiver::flush(std::span<const Buffer> buffers) {
  const auto on_gpu = std::ranges::find_if(buffers, [](const Buffer& buffer) {
    return buffer.bytes > 0 && buffer.region != nullptr && static_cast<const Region*>(buffer.region)->memory.on_gpu;
  });
  if (on_gpu == buffers.end() || flushes_are_off_) return nullptr;
  const std::lock_guard lock(mutex_);
  if (flushed_.empty()) flushed_.emplace_back(Posted{{this}, true});
  flushing_.splice(flushing_.end(), flushed_, flushed_.begin());
  flushing_.back().ticket =
      flushes_.begin(on_gpu->data, *static_cast<const Region*>(on_gpu->region), *registry_, ports_.by_path);
  return &flushing_.back();
}

inline Piece RdmaReceiver::piece_of(Immediate immediate, const Lane& lane) const {
  if (immediate.is_whole()) return Piece::of(table_->offers[immediate.slot()].number, immediate.bytes());
  return immediate.value == Immediate::kNoData ? Piece() : lane.queues->log->at_write(lane.arrived);
}

inline bool RdmaReceiver::take_piece(const Piece& piece, size_t path) {
  if (piece.is_data == 0) return true;
  Slot& slot = slots_[piece.slot()];
  const Offer& offer = table_->offers[piece.slot()];
  if (!slot.taken || slot.complete || offer.number != piece.number || piece.message_bytes > offer.capacity)
    return false;
  if (uint64_t{std::max(piece.offset, slot.arrived)} + piece.bytes > piece.message_bytes) return false;
  slot.arrived += piece.bytes;
  if (piece.to_staging != 0) return copy_to_gpu(piece);
  flushes_.note_writes(only_path(path));
  count_placed(piece);
  return true;
}

void RdmaReceiver::count_placed(const Piece& piece) {
  Slot& slot = slots_[piece.slot()];
  slot.bytes += piece.bytes;
  slot.complete = slot.bytes == piece.message_bytes;
}

void RdmaReceiver::poll() {
  for (Lane& lane : lanes_) {
    if (lane.queues == nullptr) continue;
    if (const Status polled = poll(lane); !polled.ok()) stop(lane, polled);
  }
  if (malformed_) fail(malformed());
  if (staging_ != nullptr) poll_staging();
  if (owes_staging_ && status_.ok()) answer_stage();
}

Status RdmaReceiver::poll(Lane& lane) {
  verbs::abi::Completion room[16];
  for (size_t count = std::size(room); count == std::size(room);) {
    const std::span<verbs::abi::Completion> completions = lane.queues->completions->poll(room);
    count = completions.size();
    for (const verbs::abi::Completion& completion : completions) {
      if (completion.status != 0) return verbs::failure_of(completion);
      if (completion.id != kReceiveId) {
        lane.offers_done = completion.id;
        continue;
      }
      const Piece piece = piece_of({verbs::immediate_of(completion)}, lane);
      malformed_ |= !take_piece(piece, lane.path);
      // Padding and probes must not make a healthy connection depend on another NIC.
      if (piece.is_data != 0 || offer_lane_ == nullptr || has_path(ports_.own, lane.path)) offer_lane_ = &lane;
      if (++lane.arrived % kRepostedAtOnce == 0) THESEUS_TRY(lane.queues->pair->post_receives(kRepostedAtOnce));
    }
  }
  return {};
}

// The lane stays listed until the sender's Stop, which tells of writes whose completions are lost with it.
void RdmaReceiver::stop(Lane& lane, const Status& why) {
  if (offer_lane_ == &lane) offer_lane_ = nullptr;
  lane.queues.reset();
  lane.stopped = true;
  signal(Signal::Stopped, WireWriter().number(lane.id).number(lane.arrived).text(why.message()).take());
}

void RdmaReceiver::stop_lanes() {
  for (Lane& lane : lanes_) {
    if (lane.queues != nullptr) (void)poll(lane);
    if (!lane.stopped) stop(lane, {});
  }
}

void RdmaReceiver::on_turn(uint64_t /*now*/) {
  poll();
  PathSet down = 0;
  for (size_t path = 0; path < ports_.by_path.size(); ++path) down |= ports_.by_path[path]->up() ? 0 : only_path(path);
  // The sender decides whether a lane is given up.
  if (std::exchange(down_, down) != down) signal(Signal::Ports, WireWriter().number(static_cast<uint8_t>(down)).take());
  for (const Lane& lane : lanes_) {
    if (lane.stopped) check_sender(lane);
  }
  check_signalled_offers();
}

bool RdmaReceiver::has_working_lane() const {
  return std::ranges::any_of(lanes_, [](const Lane& lane) { return lane.queues != nullptr && lane.arrived > 0; });
}

void RdmaReceiver::collect_mail() {
  for (const Lane& lane : lanes_) {
    if (lane.queues != nullptr) signals_.take_mail(lane.queues->log->mail);
  }
}

// A write would use up the retries of a lane whose port is down.
void RdmaReceiver::send_mail() {
  signals_.write_mail(table_->mail);
  for (Lane& lane : lanes_) {
    if (lane.queues == nullptr || lane.arrived == 0 || lane.mailed > lane.offers_done || has_path(down_, lane.path))
      continue;
    if (write_table(&lane, &table_->mail, sizeof(Mail)) != 0) lane.mailed = lane.offers;
  }
}

void RdmaReceiver::on_spared(const Region& region) {
  WireWriter out;
  out.number(region.id).number(static_cast<uint8_t>(region.spared));
  for_paths(region.spared, [&](size_t path) { out.number(region.registrations[path]->remote_key()); });
  signal(Signal::Keys, out.take());
}

void RdmaReceiver::stop_detours() {
  for (Lane& lane : lanes_) {
    if (lane.queues != nullptr && !has_path(ports_.own, lane.path)) stop(lane, poll(lane));
  }
}

bool RdmaReceiver::has_open_offer(uint32_t lane) const {
  return std::ranges::any_of(
      slots_, [lane](const Slot& slot) { return slot.taken && !slot.complete && slot.offered_on == lane; });
}

// No NIC has carried these offers, so none would tell of a dead sender. An empty write asks each lane, since the
// sender may only lack its control network.
void RdmaReceiver::check_signalled_offers() {
  const bool is_unreachable = control_->is_unreachable();
  bool has_lane = false;
  for (Lane& lane : lanes_) {
    if (lane.queues == nullptr) continue;
    has_lane = true;
    const bool probes = is_unreachable && has_open_offer(0);
    if (probes && !lane.probed) (void)write_table(&lane, table_.get(), 0);
    lane.probed = probes;
  }
  if (has_lane || !has_open_offer(0) || control_->answers() || !is_unreachable) return;
  fail(
      Status::remote("the sender has no working queue pair, and does not answer on the control network "
                     "(NCCL_SOCKET_RETRY_CNT, THESEUS_HEARTBEAT_TIMEOUT)"));
}

// A sender that has ended or vanished replaces no lane.
void RdmaReceiver::check_sender(const Lane& stopped) {
  if (!has_open_offer(stopped.id) || control_->answers() || !control_->is_overdue()) return;
  fail(Status::remote("the sender answers neither over " + ports_.by_path[stopped.path]->name() +
                      " nor on the control network (THESEUS_HEARTBEAT_TIMEOUT, NCCL_IB_TIMEOUT)"));
}

// NCCL does this when it aborts. Another connection may share the key, so only the end of the lanes keeps writes out.
void RdmaReceiver::on_deregister(const Region& region) {
  const auto uses_it = [&](const Slot& slot) { return slot.taken && !slot.complete && slot.region == &region; };
  if (std::ranges::any_of(slots_, uses_it)) fail(Status::usage("a buffer was deregistered while a receive used it"));
}

bool RdmaReceiver::on_signal(Signal signal, WireReader& in) {
  switch (signal) {
    case Signal::Open: return take_open(in);
    case Signal::Stop: return take_stop(in);
    case Signal::Stage: return owes_staging_ = in.at_end();
    case Signal::Unstage: return take_unstage(in);
    case Signal::Spare: in.flag() ? want_spares() : release_spares(); return in.at_end();
    default: return false;
  }
}

bool RdmaReceiver::take_open(WireReader& in) {
  const auto id = in.number<uint32_t>();
  const size_t path = in.number<uint8_t>();
  FabricClass fabric_class{in.number<uint8_t>(), in.number<uint8_t>()};
  if (settings::ib_fifo_tc() >= 0) fabric_class.traffic_class = static_cast<uint8_t>(settings::ib_fifo_tc());
  const RemoteMemory table = RemoteMemory::read(in);
  const verbs::PairAddress peer = verbs::decode_pair_address(in);
  if (!in.at_end() || id == 0 || path >= ports_.by_path.size() || lanes_.size() == kMaxOpenLanes) return false;
  if (std::ranges::count(lanes_, id, &Lane::id) > 0) return false;
  lanes_.push_back({id, path, table});
  run_blocking([this, id, path, fabric_class, peer] {
    const auto queues = std::make_shared<Result<LaneQueues>>(make_queues(path, std::make_shared<PieceLog>()));
    const Status connected = queues->ok() ? (*queues)->pair->connect(peer, fabric_class) : queues->status();
    return [this, id, queues, connected] {
      const auto lane = std::ranges::find(lanes_, id, &Lane::id);
      if (lane == lanes_.end()) return;
      if (!connected.ok()) return stop(*lane, connected);
      WireWriter out;
      const LaneQueues& made = **queues;
      out.number(id).number(reinterpret_cast<uint64_t>(made.log.get())).number(made.registered_log->remote_key());
      out.number(reinterpret_cast<uint64_t>(padding_memory(/*receives=*/true).data()));
      out.number(made.padding == nullptr ? 0U : made.padding->remote_key());
      verbs::encode(out, made.pair->address());
      lane->queues = std::make_unique<LaneQueues>(std::move(**queues));
      signal(Signal::Opened, out.take());
    };
  });
  return true;
}

// A write that was acknowledged has arrived, and its buffer at the sender may be in other use already.
bool RdmaReceiver::take_stop(WireReader& in) {
  const auto lane = std::ranges::find(lanes_, in.number<uint32_t>(), &Lane::id);
  const auto acknowledged = in.number<uint64_t>();
  const uint64_t listed = in.left() / sizeof(Piece);
  if (!in.ok() || lane == lanes_.end() || listed > acknowledged) return false;
  if (lane->queues != nullptr) (void)poll(*lane);
  lane->queues.reset();  // an acknowledgement may precede its data, which is in memory only after this
  if (offer_lane_ == &*lane) offer_lane_ = nullptr;
  if (acknowledged - listed > lane->arrived) return false;
  for (uint64_t write = acknowledged - listed; write < acknowledged; ++write) {
    Piece piece;
    std::memcpy(static_cast<void*>(&piece), in.raw(sizeof piece).data(), sizeof piece);
    if (write < lane->arrived) continue;
    malformed_ |= !take_piece(piece, lane->path);
    ++lane->arrived;
  }
  if (!lane->stopped) stop(*lane, {});
  for (uint32_t slot = 0; slot < kSlots; ++slot) {
    if (slots_[slot].taken && slots_[slot].offered_on == lane->id) signal_offer(slot);
  }
  for (uint32_t slot = 0; slot < kStagingSlots; ++slot) {
    if (staged_[slot].released_on == lane->id) signal_release(slot);
  }
  lanes_.erase(lane);
  // The other lanes may stay idle until an offer comes.
  for (Lane& other : lanes_) {
    const bool works = other.queues != nullptr && other.arrived > 0;
    if (offer_lane_ == nullptr && works && has_path(ports_.own, other.path)) offer_lane_ = &other;
  }
  return in.at_end() && !malformed_;
}

}  // namespace theseus::nccl_net
