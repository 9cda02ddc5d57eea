// How the sender takes pieces through pinned memory (staging.h), at its own end, at the receiver's, or at both. A piece
// has the slot of the same number at both ends.
#include <algorithm>
#include <atomic>
#include <bit>

#include "net_plugin/rdma/sender.h"

namespace theseus::nccl_net {
namespace {

constexpr uint64_t kStagingKeptNs = 10'000'000'000;

}  // namespace

// The paths that can carry it now. Asks for the staging memory that others would need.
PathSet RdmaSender::paths_for(const Piece& piece) {
  if (piece.message_bytes == 0) return usable_ & (detours_->active() ? usable_ : detours_->own());
  const Region& region = *sends_[piece.slot()].region;
  const Offer& offer = table_->offers[piece.slot()];
  PathSet here = region.reach(), there = reach_of(offer);
  if (!detours_->active()) {
    if ((here & there & detours_->own()) == 0) ask_for_spares();
    return usable_ & here & there & detours_->own();
  }
  if (region.staged != 0) {
    want_staging();
    if (staging_works()) here |= region.staged & staging_->paths();
  }
  if (offer.staged != 0) {
    if (!std::exchange(remote_.requested, true)) signal(Signal::Stage, {});
    there |= offer.staged & remote_.paths;
  }
  return usable_ & here & there;
}

bool RdmaSender::is_direct(const Part& part) const {
  const uint32_t slot = part.piece.slot();
  return part.piece.bytes == 0 || has_path(sends_[slot].region->reach() & reach_of(table_->offers[slot]), part.path);
}

// Shortens `part` to what a slot holds. False if none is free.
bool RdmaSender::stage(Part& part) {
  const auto slot = static_cast<uint32_t>(std::countr_one(unacknowledged_slots_ | unreleased_slots_));
  if (slot == kStagingSlots) return false;
  Piece& piece = part.piece;
  const Send& send = sends_[piece.slot()];
  piece.staging_slot = static_cast<uint8_t>(slot);
  piece.from_staging = has_path(send.region->reach(), part.path) ? 0 : 1;
  piece.to_staging = has_path(reach_of(table_->offers[piece.slot()]), part.path) ? 0 : 1;
  unacknowledged_slots_ |= only_slot(slot);
  if (piece.to_staging != 0) {
    piece.bytes = std::min(piece.bytes, remote_.slot_bytes);
    piece.ticket = table_->releases[slot] + 1;
    unreleased_slots_ |= only_slot(slot);
  }
  if (piece.from_staging != 0) piece.bytes = std::min(piece.bytes, staging_->slot_bytes());
  staged_[slot] = part;
  if (piece.from_staging != 0) {
    staging_->copy(slot, send.address + piece.offset, piece.bytes, *send.region);
  } else if (!send_on(part.path, piece)) {
    free_slot(piece);
    return false;
  }
  return true;
}

void RdmaSender::free_slot(const Piece& piece) {
  unacknowledged_slots_ &= ~only_slot(piece.staging_slot);
  unreleased_slots_ &= ~only_slot(piece.staging_slot);
}

// It has not arrived and never will, so it begins anew from NCCL's buffer.
void RdmaSender::take_back(const Piece& piece) {
  if (piece.is_staged()) free_slot(piece);
  waiting_.push_front({Piece::of(piece.number, piece.message_bytes).part(piece.offset, piece.bytes)});
}

void RdmaSender::poll_staging(uint64_t now) {
  for_slots(unreleased_slots_, [this](uint32_t slot) {
    if (std::atomic_ref(table_->releases[slot]).load(std::memory_order_acquire) == staged_[slot].piece.ticket)
      unreleased_slots_ &= ~only_slot(slot);
  });
  if (staging_ == nullptr) return;
  const Result<Staging::Finished> copied = staging_->poll(now);
  if (!copied.ok()) return fail(copied.status());
  for_slots(copied->slots, [this](uint32_t slot) {
    const Part& part = staged_[slot];
    // The receiver may have withdrawn its key meanwhile.
    const bool has_key = part.piece.to_staging != 0 || has_path(reach_of(table_->offers[part.piece.slot()]), part.path);
    if (!has_key || !send_on(part.path, part.piece)) take_back(part.piece);
  });
}

void RdmaSender::release_unused_staging(uint64_t step_ns) {
  const bool in_use = detours_->active() || (unacknowledged_slots_ | unreleased_slots_) != 0;
  staging_unused_ns_ = in_use ? 0 : staging_unused_ns_ + step_ns;
  if (staging_unused_ns_ < kStagingKeptNs) return;
  staging_ = nullptr;
  // An answer that crossed this signal would name memory that is gone.
  if (remote_.paths == 0) return;
  remote_ = {};
  signal(Signal::Unstage, {});
}

bool RdmaSender::take_staged(WireReader& in) {
  if (!remote_.requested || remote_.paths != 0) return false;
  remote_.failure = in.text();
  if (!remote_.failure.empty()) return in.at_end();
  remote_.address = in.number<uint64_t>();
  remote_.slot_bytes = in.number<uint32_t>();
  remote_.paths = in.number<uint8_t>();
  for_paths(remote_.paths, [&](size_t path) { remote_.keys[path] = in.number<uint32_t>(); });
  return in.at_end() && remote_.slot_bytes > 0 && remote_.slot_bytes % kLineBytes == 0;
}

// One that is repeated may come after its slot was used again.
bool RdmaSender::take_release(WireReader& in) {
  const auto slot = in.number<uint32_t>();
  const auto ticket = in.number<uint32_t>();
  if (!in.at_end() || slot >= kStagingSlots) return false;
  if ((unreleased_slots_ & only_slot(slot)) != 0 && staged_[slot].piece.ticket == ticket)
    table_->releases[slot] = ticket;
  return true;
}

}  // namespace theseus::nccl_net
