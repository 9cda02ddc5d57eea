// How the receiver passes pieces from its pinned memory (staging.h) on to the GPU.
#include "base/clock.h"
#include "net_plugin/rdma/receiver.h"

namespace theseus::nccl_net {

// Memory is named only once a NIC can copy from it, so a slow NIC never becomes a failure for the lack of one.
void RdmaReceiver::answer_stage() {
  want_staging();
  if (!staging_works()) {
    const Status why = staging_failure();
    if (!why.ok() && !std::exchange(has_refused_staging_, true))
      signal(Signal::Staged, WireWriter().text(why.message()).take());
    return;
  }
  WireWriter out;
  out.text("").number(staging_->address(0)).number(staging_->slot_bytes());
  out.number(static_cast<uint8_t>(staging_->paths()));
  for_paths(staging_->paths(), [&](size_t path) { out.number(staging_->registration(path).remote_key()); });
  signal(Signal::Staged, out.take());
  owes_staging_ = has_refused_staging_ = false;
}

bool RdmaReceiver::take_unstage(const WireReader& in) {
  if (!in.at_end() || staging_ == nullptr || staging_->copying() != 0) return false;
  staging_ = nullptr;
  return true;
}

bool RdmaReceiver::copy_to_gpu(const Piece& piece) {
  const uint32_t slot = piece.staging_slot;
  if (staging_ == nullptr || slot >= kStagingSlots || (staging_->copying() & only_slot(slot)) != 0) return false;
  if (piece.bytes == 0 || piece.bytes > staging_->slot_bytes()) return false;
  staged_[slot].piece = piece;
  staging_->copy(slot, table_->offers[piece.slot()].address + piece.offset, piece.bytes, *slots_[piece.slot()].region);
  return true;
}

void RdmaReceiver::poll_staging() {
  const Result<Staging::Finished> copied = staging_->poll(now_ns());
  if (!copied.ok()) {
    fail(copied.status());
    staging_ = nullptr;
    return;
  }
  flushes_.note_writes(copied->unflushed);
  for_slots(copied->slots, [this](uint32_t slot) {
    count_placed(staged_[slot].piece);
    table_->releases[slot] = staged_[slot].piece.ticket;
    staged_[slot].released_on = write_table(offer_lane_, &table_->releases[slot], sizeof(uint32_t));
    if (staged_[slot].released_on == 0) signal_release(slot);
  });
}

void RdmaReceiver::signal_release(uint32_t slot) {
  staged_[slot].released_on = 0;
  signal(Signal::Release, WireWriter().number(slot).number(table_->releases[slot]).take());
}

}  // namespace theseus::nccl_net
