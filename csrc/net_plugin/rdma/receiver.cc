#include "net_plugin/rdma/receiver.h"

#include <algorithm>
#include <bit>

namespace theseus::nccl_net {
namespace {

constexpr uint64_t kRepostedAtOnce = 16;
constexpr uint64_t kOffersPerCompletion = 32;
constexpr size_t kMaxOpenLanes = 8192;

}  // namespace

Result<Request*> RdmaReceiver::post(std::span<const Buffer> buffers) {
  const std::lock_guard lock(mutex_);
  if (!status_.ok()) return status_;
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
    Offer& offer = (*table_)[(first + index) % kSlots];
    offer = {first + index,
             buffer.tag,
             reinterpret_cast<uintptr_t>(buffer.data),
             static_cast<uint32_t>(std::min(buffer.bytes, kMaxMessageBytes)),
             static_cast<uint16_t>(count),
             static_cast<uint16_t>(region->paths),
             region->keys,
             0};
    offer.checksum = offer.expected_checksum();
  }
  for (uint32_t index = 0; index < count; ++index) {
    Slot& slot = slots_[(first + index) % kSlots];
    slot.end = this;
    slot.taken = true;
    slot.complete = false;
    slot.pieces = 0;
    slot.bytes = 0;
  }
  next_ += count;
  const uint32_t before_wrap = std::min(count, kSlots - first % kSlots);
  send_offers(first % kSlots, before_wrap);
  if (before_wrap < count) send_offers(0, count - before_wrap);
  return &slots_[first % kSlots];
}

void RdmaReceiver::send_offers(uint32_t first, uint32_t count) {
  Lane* const lane = offer_lane_;
  if (lane == nullptr || lane->offers - lane->offers_done == kLaneWrites) [[unlikely]] {
    for (uint32_t slot = first; slot < first + count; ++slot) signal_offer(slot);
    return;
  }
  for (uint32_t slot = first; slot < first + count; ++slot) slots_[slot].offered_on = lane->id;
  ++lane->offers;
  const Status posted =
      lane->queues->pair->write({.id = lane->offers,
                                 .from = {reinterpret_cast<uintptr_t>(&(*table_)[first]),
                                          count * uint32_t{sizeof(Offer)}, lane->queues->table->local_key()},
                                 .to = lane->table + first * sizeof(Offer),
                                 .remote_key = lane->table_key,
                                 .notifies = false,
                                 .signalled = lane->offers % kOffersPerCompletion == 0});
  if (!posted.ok()) stop(*lane, posted);
}

void RdmaReceiver::signal_offer(uint32_t slot) {
  slots_[slot].offered_on = 0;
  signal(Signal::Offer, std::string(reinterpret_cast<const char*>(&(*table_)[slot]), sizeof(Offer)));
}

bool RdmaReceiver::is_complete(uint32_t first) const {
  for (uint32_t index = 0; index < (*table_)[first].group; ++index) {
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
    if (!is_complete(first)) return status_.ok() ? Result<bool>(false) : status_;
  }
  for (uint32_t index = 0; index < (*table_)[first].group; ++index) {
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
    return buffer.bytes > 0 && buffer.region != nullptr && static_cast<const Region*>(buffer.region)->on_gpu;
  });
  if (on_gpu == buffers.end()) return nullptr;
  const std::lock_guard lock(mutex_);
  if (flushed_.empty()) flushed_.emplace_back(Posted{{this}, true});
  flushing_.splice(flushing_.end(), flushed_, flushed_.begin());
  flushing_.back().ticket =
      flushes_.begin(on_gpu->data, *static_cast<const Region*>(on_gpu->region), *registry_, ports_);
  return &flushing_.back();
}

bool RdmaReceiver::take_piece(PieceId id, uint32_t bytes, size_t path) {
  if (id.is_probe()) return true;
  Slot& slot = slots_[id.slot()];
  const Offer& offer = (*table_)[id.slot()];
  const uint32_t bit = 1U << id.index();
  if (!slot.taken || slot.complete || (offer.number & PieceId::kNumberMask) != id.number() ||
      (slot.pieces & bit) != 0 || bytes > offer.capacity - slot.bytes) {
    return false;
  }
  slot.pieces |= bit;
  slot.bytes += bytes;
  slot.complete = slot.pieces == (1U << id.pieces()) - 1;
  flushes_.note_write(path);
  return true;
}

void RdmaReceiver::poll() {
  for (Lane& lane : lanes_) {
    if (lane.queues == nullptr) continue;
    if (const Status polled = poll(lane); !polled.ok()) stop(lane, polled);
  }
  if (malformed_) fail(malformed());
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
      malformed_ |= !take_piece({verbs::immediate_of(completion)}, completion.bytes, lane.path);
      offer_lane_ = &lane;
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
  for (Lane& lane : lanes_) {
    const verbs::Port& port = *ports_[lane.path];
    if (lane.queues != nullptr && !port.up()) stop(lane, port.address().status());
  }
}

// NCCL does this when it aborts. Another connection may share the key, so only the end of the lanes keeps writes out.
void RdmaReceiver::on_deregister(const Region& region) {
  const auto uses_it = [&](const Slot& slot) { return slot.taken && !slot.complete && slot.region == &region; };
  if (std::ranges::any_of(slots_, uses_it)) fail(Status::usage("a buffer was deregistered while a receive used it"));
}

bool RdmaReceiver::on_signal(Signal signal, WireReader& in) {
  return signal == Signal::Open ? take_open(in) : signal == Signal::Stop && take_stop(in);
}

bool RdmaReceiver::take_open(WireReader& in) {
  const auto id = in.number<uint32_t>();
  const size_t path = in.number<uint8_t>();
  const FabricClass fabric_class{in.number<uint8_t>(), in.number<uint8_t>()};
  const auto table = in.number<uint64_t>();
  const auto table_key = in.number<uint32_t>();
  const verbs::PairAddress peer = verbs::decode_pair_address(in);
  if (!in.at_end() || id == 0 || path >= ports_.size() || lanes_.size() == kMaxOpenLanes) return false;
  if (std::ranges::count(lanes_, id, &Lane::id) > 0) return false;
  lanes_.push_back({id, path, table, table_key});
  run_blocking([this, id, path, fabric_class, peer] {
    const auto queues = std::make_shared<Result<LaneQueues>>(make_queues(path));
    const Status connected = queues->ok() ? (*queues)->pair->connect(peer, fabric_class) : queues->status();
    return [this, id, queues, connected] {
      const auto lane = std::ranges::find(lanes_, id, &Lane::id);
      if (lane == lanes_.end()) return;
      if (!connected.ok()) return stop(*lane, connected);
      WireWriter out;
      verbs::encode(out.number(id), (*queues)->pair->address());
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
  const uint64_t listed = in.left() / (2 * sizeof(uint32_t));
  if (!in.ok() || lane == lanes_.end() || listed > acknowledged) return false;
  if (lane->queues != nullptr) (void)poll(*lane);
  if (acknowledged - listed > lane->arrived) return false;
  for (uint64_t write = acknowledged - listed; write < acknowledged; ++write) {
    const PieceId id{in.number<uint32_t>()};
    const auto bytes = in.number<uint32_t>();
    if (write < lane->arrived) continue;
    malformed_ |= !take_piece(id, bytes, lane->path);
    ++lane->arrived;
  }
  if (!lane->stopped) stop(*lane, {});
  for (uint32_t slot = 0; slot < kSlots; ++slot) {
    if (slots_[slot].taken && slots_[slot].offered_on == lane->id) signal_offer(slot);
  }
  lanes_.erase(lane);
  return in.at_end() && !malformed_;
}

}  // namespace theseus::nccl_net
