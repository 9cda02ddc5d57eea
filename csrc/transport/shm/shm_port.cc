#include "transport/shm/shm_port.h"

#include <sys/uio.h>

#include <algorithm>
#include <cerrno>
#include <numeric>
#include <utility>

#include "base/clock.h"
#include "kernels/copy.h"
#include "transport/shm/shared_memory.h"

namespace theseus {
namespace {

// How far ahead of its message a line is made the sender's, so that the message's stores need not wait for it.
constexpr uint32_t kLinesAhead = 4;

// As much of a cell or slot as is on its way before the next message is due; more would only be waited for.
constexpr size_t kClaimBytes = 4 << 10;

// __builtin_prefetch(.., 1) fetches a shared copy unless the compiler may assume a newer processor; older ones take
// this instruction for a no-op.
inline void prefetch_to_write(const void* line) {
#if defined(__x86_64__)
  asm volatile("prefetchw %0" : : "m"(*static_cast<const char*>(line)));
#else
  __builtin_prefetch(line, 1);
#endif
}

}  // namespace

PairSlots::PairSlots(Segment& segment, int channel, int one, int other)
    : bases_{segment.slot(channel, std::min(one, other), std::max(one, other), 0),
             segment.slot(channel, std::max(one, other), std::min(one, other), 0)},
      stride_(static_cast<size_t>(segment.slot(0, 0, 0, 1) - segment.slot(0, 0, 0, 0))),
      last_(segment.geometry().slots - 1) {}

ShmSendPort::ShmSendPort(Segment& segment, int channel, int src, int dst, const ReferencePolicy& policy)
    : segment_(segment),
      channel_(channel),
      control_(segment.control(channel, src, dst)),
      receiver_(segment.rank_page(dst)),
      memory_(segment, channel, src, dst),
      cells_(segment.cell(channel, src, dst, 0)),
      slots_(segment.geometry().slots),
      slot_bytes_(segment.geometry().slot_bytes),
      policy_(policy) {
  std::iota(std::begin(ring_), std::end(ring_), src <= dst ? 0 : kMaxSlots);
}

void ShmSendPort::publish(size_t bytes, MessageKind kind) {
  MessageLine& line = control_.lines[position_];
  if (recorded_[position_] != tag_->base) [[unlikely]] {
    control_.signatures[position_] = tag_->signature;
    recorded_[position_] = tag_->base;
  }
  line.signature = tag_->hash;
  line.bytes = static_cast<uint32_t>(bytes);
  line.kind = static_cast<uint16_t>(kind);
  ++posted_;
  line.sequence.store(static_cast<uint32_t>(posted_), std::memory_order_release);
  if (++position_ == kLines) position_ = 0;
  prefetch_to_write(&control_.lines[(position_ + kLinesAhead) % kLines]);
  ring(receiver_);
}

void* ShmSendPort::acquire_place(size_t bytes) {
  if (bytes <= kCellBytes) return free_since(cell_tickets_[cell_]) ? cells_ + cell_ * kCellBytes : nullptr;
  return reclaim(entry_) ? memory_[ring_[entry_]] : nullptr;
}

// A slot that trade() has brought is in this core's cache already.
void ShmSendPort::fill(void* room, const void* data, size_t bytes) {
  if (bytes < StoreChoice::kSmallest || cached_ > 0) return copy_bytes(room, data, bytes);
  const StoreChoice::Pick pick = stores_.next();
  const uint64_t begun_ns = pick.timed ? now_ns() : 0;
  pick.streams ? copy_streaming(room, data, bytes) : copy_bytes(room, data, bytes);
  if (pick.timed) stores_.record(now_ns() - begun_ns, bytes);
}

// A slot is free once its last message has been released; a shared slot, by all its readers.
bool ShmSendPort::reclaim(uint32_t entry) {
  if (!free_since(tickets_[entry]) || (pinned_ != 0 && !unpinned(entry))) return false;
  if ((offered_ >> entry & 1) != 0) {
    ring_[entry] = control_.traded[entry].load(std::memory_order_relaxed);
    tickets_[entry] = 0;
    offered_ &= ~(1u << entry);
  }
  return true;
}

uint8_t ShmSendPort::trade(uint8_t slot) {
  const uint32_t entry = (entry_ + cached_) % slots_;
  if (!uses_slots_ || cached_ == slots_ || !reclaim(entry)) return slot;
  ++cached_;
  tickets_[entry] = 0;
  return std::exchange(ring_[entry], slot);
}

[[gnu::flatten]] void ShmSendPort::commit_place(size_t bytes, bool may_trade) {
  MessageLine& line = control_.lines[position_];
  if (bytes <= kCellBytes) {
    line.place = static_cast<uint8_t>(cell_);
    cell_tickets_[cell_] = posted_ + 1;
    cell_ = (cell_ + 1) % kCells;
    publish(bytes, MessageKind::Copied);
    claim(cells_ + cell_ * kCellBytes, bytes);
  } else {
    line.place = ring_[entry_];
    line.traded_at = may_trade ? static_cast<uint8_t>(entry_ + 1) : 0;
    offered_ |= (may_trade ? 1u : 0u) << entry_;
    tickets_[entry_] = posted_ + 1;
    uses_slots_ = true;
    if (++entry_ == slots_) entry_ = 0;
    publish(bytes, MessageKind::Copied);
    if (cached_ > 0) {
      --cached_;
    } else if (bytes < StoreChoice::kSmallest || !stores_.streams()) {
      claim(memory_[ring_[entry_]], bytes);
    }
  }
}

void ShmSendPort::claim(const uint8_t* place, size_t bytes) {
  for (size_t at = 0; at < std::min(bytes, kClaimBytes); at += 64) prefetch_to_write(place + at);
}

bool ShmSendPort::can_reference(const void* data, size_t bytes, size_t total) const {
  if (policy_.same_process) return true;
  if (policy_.shared_memory && SharedMemory::find(data, bytes).id != 0) return true;
  return policy_.cross_memory && bytes >= policy_.smallest_remote && total <= policy_.largest_remote;
}

bool ShmSendPort::post_reference(const void* data, size_t bytes) {
  if (posted_ - released_seen_ >= kLines && !credit()) return false;
  Reference reference{reinterpret_cast<uint64_t>(data), bytes, 0, 0};
  MessageKind kind = MessageKind::Referenced;
  if (!policy_.same_process) {
    const SharedMemory::Span span = policy_.shared_memory ? SharedMemory::find(data, bytes) : SharedMemory::Span{};
    reference.allocation = span.id;
    reference.offset = span.offset;
    if (span.id == 0) kind = MessageKind::Remote;
  }
  std::memcpy(control_.lines[position_].payload, &reference, sizeof reference);
  publish(0, kind);
  return true;
}

bool ShmSendPort::share(SendPort& other, uint64_t ticket, size_t bytes) {
  if (posted_ - released_seen_ >= kLines && !credit()) return false;
  auto& owner = static_cast<ShmSendPort&>(other);  // can_share() held, so it lies in the same segment
  const uint32_t entry = owner.entry_of(ticket);
  const uint8_t* data = owner.memory_[owner.ring_[entry]];
  const Reference reference{0, bytes, kSegmentAllocation, segment_.offset_of(data)};
  std::memcpy(control_.lines[position_].payload, &reference, sizeof reference);
  publish(0, MessageKind::Referenced);
  owner.pins_[entry].push_back({this, posted_});
  owner.pinned_ |= 1u << entry;
  return true;
}

uint32_t ShmSendPort::entry_of(uint64_t ticket) const {
  uint32_t entry = 0;
  while (entry < slots_ && (tickets_[entry] != ticket || (offered_ >> entry & 1) != 0)) ++entry;
  return entry;
}

// Whether all other ports' messages in the entry's slot have been released; forgets those that have.
bool ShmSendPort::unpinned(uint32_t entry) {
  std::vector<Pin>& pins = pins_[entry];
  while (!pins.empty()) {
    if (pins.back().port->released() < pins.back().ticket) return false;
    pins.pop_back();
  }
  pinned_ &= ~(1u << entry);
  return true;
}

void ShmSendPort::list_blockers(std::vector<int>& ranks) {
  ranks.push_back(peer());
  for (const Pin& pin : pins_[entry_]) {
    if (pin.port->released() < pin.ticket) ranks.push_back(pin.port->peer());
  }
}

ShmRecvPort::ShmRecvPort(Segment& segment, int channel, int src, int dst)
    : segment_(segment),
      control_(segment.control(channel, src, dst)),
      sender_(segment.rank_page(src)),
      memory_(segment, channel, src, dst),
      cells_(segment.cell(channel, src, dst, 0)),
      slot_bytes_(segment.geometry().slot_bytes),
      slot_weight_(kLines / 2 / std::max(1u, segment.geometry().slots / 2)) {}

// Wherever a line may point, it is inside.
inline const uint8_t* ShmRecvPort::place_of(const MessageLine& line) {
  if (message_.bytes <= kInlineBytes) return line.payload;
  if (message_.bytes <= kCellBytes) return cells_ + std::min<uint32_t>(line.place, kCells - 1) * kCellBytes;
  slot_ = line.place;
  traded_at_ = line.traded_at;
  return memory_[slot_];
}

void ShmRecvPort::trade() {
  const uint8_t returned = reverse_ == nullptr ? slot_ : reverse_->trade(slot_);
  control_.traded[(std::exchange(traded_at_, 0) - 1) % kMaxSlots].store(returned, std::memory_order_relaxed);
}

const Message* ShmRecvPort::open(const MessageLine& line) {
  // A receiver that keeps up would take lines away from the sender that has yet to write them.
  if (++behind_ > kLinesAhead) __builtin_prefetch(&control_.lines[(position_ + kLinesAhead) % kLines]);
  message_.signature_hash = line.signature;
  message_.kind = static_cast<MessageKind>(line.kind);
  peeked_ = true;
  if (message_.kind != MessageKind::Copied) [[unlikely]]
    return open_reference(line);
  message_.bytes = std::min(line.bytes, slot_bytes_);
  message_.data = place_of(line);
  return &message_;
}

// Out of line, so that a short message saves no registers for its calls.
[[gnu::noinline]] const Message* ShmRecvPort::open_reference(const MessageLine& line) {
  std::memcpy(&reference_, line.payload, sizeof reference_);
  message_.bytes = reference_.bytes;
  message_.data = nullptr;
  if (reference_.allocation == kSegmentAllocation) {
    message_.data = segment_.at(reference_.offset, reference_.bytes);
  } else if (message_.kind == MessageKind::Referenced) {
    message_.data = reference_.allocation == 0
                        ? reinterpret_cast<const void*>(reference_.address)
                        : SharedMemory::map_peer(reference_.allocation, reference_.offset, reference_.bytes);
    if (message_.data == nullptr) message_.kind = MessageKind::Remote;  // could not be mapped: read it instead
  }
  return withdrawn() ? nullptr : &message_;
}

Status ShmRecvPort::fetch(void* dst, size_t offset, size_t bytes) {
  const pid_t pid = sender_.pid.load(std::memory_order_relaxed);
  while (bytes > 0) {
    const iovec local{dst, bytes};
    const iovec remote{reinterpret_cast<void*>(reference_.address + offset), bytes};
    const ssize_t got = process_vm_readv(pid, &local, 1, &remote, 1, 0);
    if (got < 0 && errno == EINTR) continue;
    if (got < 0 && errno == ESRCH) sender_.withdrawn.store(1);
    if (got <= 0 && withdrawn()) return {};  // the caller's next peek() finds nothing
    if (got <= 0) {
      return Status::from_errno(
          "cannot read the memory of process " + std::to_string(pid) + " (THESEUS_CMA=0 avoids this)",
          got < 0 ? errno : ESRCH);
    }
    dst = static_cast<uint8_t*>(dst) + got;
    offset += static_cast<size_t>(got);
    bytes -= static_cast<size_t>(got);
  }
  return {};
}

RequestSignature ShmRecvPort::peer_signature() {
  RequestSignature signature = control_.signatures[position_];
  signature.request = (control_.lines[position_].signature - base_hash(signature)) * kRequestFactorInverse;
  return signature;
}

}  // namespace theseus
