// The part of Sender that opens lanes and sends pieces over them.
#include <cstring>

#include "net_plugin/site/sender.h"

namespace theseus::nccl_net::site {
namespace {

// A receiver that has no memory for slots is asked ever more rarely.
constexpr int kMostDialDoublings = 5;

}  // namespace

void Sender::take_report(Report report) {
  const bool was_awaited = std::exchange(has_asked_, false) && report.calls != report_.calls;
  for (size_t index = 0; index < paths_; ++index) {
    Lane& lane = lanes_[index];
    if (was_awaited) ++lane.stalls;
    if (report.pieces[index] >= lane.done || report.pieces[index] > report_.pieces[index]) lane.stalls = 0;
  }
  report_ = std::move(report);
}

// A plugin may complete a send that is only in a buffer, so only the receiver knows whether a lane moves.
void Sender::ask_for_report() {
  if (has_asked_ || now_ns_ < ask_at_ns_) return;
  control_->send(kAsk, {});
  has_asked_ = true;
  ask_at_ns_ = now_ns_ + stall_ns_ / kReportsOfStall;
}

void Sender::dial(size_t index) {
  Dialling& dialling = dialling_[index];
  if (dialling.failures > 0) troubled_ |= only_path(index);
  dialling.again_at_ns = now_ns_ + (2 * stall_ns_ << std::min(dialling.failures++, kMostDialDoublings));
  WireWriter out;
  out.number(static_cast<uint32_t>(index)).number(++dialling.attempt).number(static_cast<uint32_t>(paths_));
  control_->send(kOpenLane, out.take());
}

void Sender::advance_lanes() {
  if (!pin(paths_)) return;
  const bool has_pieces = has_divided_send();
  if (detours_->active() || has_pieces) advance_loopback();
  if (!failure_.ok()) return;
  if (has_pieces) ask_for_report();
  PathSet wanted = (detours_->wanted() & ~only_path(0)) | (has_pieces || divides_ ? usable_ : 0);
  // The lane on the own devices finishes the divided messages if all others fail.
  if (has_pieces && usable_ == 0) wanted = first_paths(paths_);
  for (size_t index = 0; index < paths_; ++index) open_lane(index, has_path(wanted, index));
  if (usable_ != 0) stage_pieces();
  announce_pieces();
  for (size_t index = 0; index < paths_; ++index) advance_lane(index);
  if (has_pieces && usable_ == 0 && lanes_[0].link != nullptr && !lanes_[0].link->status().ok()) {
    fail(lanes_[0].link->status());
  }
  if (wanted == 0 && std::ranges::all_of(lanes_, [](const Lane& lane) { return lane.link == nullptr; })) unpin();
}

void Sender::stage_pieces() {
  for (auto& [tag, stream] : streams_) {
    const Report::Counts counts = report_.of(tag);
    for (Send& send : stream.open) {
      if (send.number >= counts.arrived && send.number < counts.posted) stage_parts(send);
    }
  }
  if (const auto index = detours_->needs_padding();
      index.has_value() && has_path(usable_, *index) && lanes_[*index].has_room()) {
    stage(*index, {Label::Use::Padding}, std::min<uint64_t>(piece_bytes(*index), detours_->in_flight(0)));
  }
}

void Sender::announce_pieces() {
  if (std::ranges::all_of(lanes_, [](const Lane& lane) { return lane.announced == lane.staged; })) return;
  WireWriter out;
  for (Lane& lane : lanes_) out.number(lane.announced = lane.staged);
  control_->send(kPieces, out.take());
}

// Or closes it. A lane that has failed or stands still stays open with its slots, and others carry its pieces.
void Sender::open_lane(size_t index, bool is_wanted) {
  Lane& lane = lanes_[index];
  Dialling& dialling = dialling_[index];
  if (lane.link == nullptr && !dialling.handle.empty()) {
    lane.link = std::make_unique<Link>(access_, nics_[index], std::exchange(dialling.handle, {}), /*greets=*/true);
  }
  if (lane.link == nullptr) {
    if (!is_wanted || now_ns_ < dialling.again_at_ns) return;
    const bool is_blocked = index > 0 && BlockedPath::exists(id_of(index), peer_nics_[index]);
    return is_blocked ? void(troubled_ |= only_path(index)) : dial(index);
  }
  const bool is_ready = lane.link->establish();
  if (is_ready) dialling.failures = 0;
  if (is_ready && lane.done == lane.staged) lane.moved_at_ns = now_ns_;
  const bool stands = is_ready ? now_ns_ > lane.moved_at_ns + stall_ns_ || lane.stalls >= kReportsOfStall
                               : !lane.link->status().ok() || now_ns_ >= dialling.again_at_ns;
  troubled_ = (troubled_ & ~only_path(index)) | (stands ? only_path(index) : 0);
  usable_ = (usable_ & ~only_path(index)) | (is_ready && !stands && is_wanted ? only_path(index) : 0);
  if (is_ready && !is_wanted && lane.done == lane.staged) close_lane(index);
}

void Sender::close_lane(size_t index) {
  lanes_[index] = {};
  dialling_[index].again_at_ns = 0;
  control_->send(kCloseLane, WireWriter().number(static_cast<uint32_t>(index)).take());
  for (auto& [tag, stream] : streams_) {
    for (Send& send : stream.open) {
      for (Part& part : send.parts) part = part.lane == index ? Part{part.offset, part.bytes} : part;
    }
  }
}

void Sender::advance_lane(size_t index) {
  Lane& lane = lanes_[index];
  if (lane.link == nullptr) return;
  for (; lane.link->test(lane.slots[lane.done % kLaneSlots].request); ++lane.done) {
    detours_->delivered(index, lane.slots[lane.done % kLaneSlots].bytes);
    lane.moved_at_ns = now_ns_;
  }
  for (; lane.posted < lane.staged; ++lane.posted) {
    Lane::Slot& next = lane.slots[lane.posted % kLaneSlots];
    if (next.ticket != 0 && !loopback().has_copied(next.ticket)) break;
    const Buffer buffer = slot(index, lane.posted, 0, next.bytes);
    next.request = lane.link->post({&buffer, 1});
    if (next.request == nullptr) break;
    count_posted(index, next.bytes);
  }
}

// The receiver may have posted a slot for each piece that was announced.
bool Sender::drain_lanes(bool cancels) {
  for (size_t index = 0; index < paths_; ++index) {
    Lane& lane = lanes_[index];
    if (lane.link == nullptr) continue;
    // NCCL has given up their messages, and a copy into the slot may not have been made.
    for (uint64_t turn = lane.posted; turn < lane.staged; ++turn) {
      const Label padding{Label::Use::Padding};
      std::memcpy(slot(index, turn, 0, 0).data, &padding, sizeof padding);
      lane.slots[turn % kLaneSlots] = {kLineBytes};
    }
    if (other_has_left_) lane.staged = lane.posted;
    const bool is_ready = (!other_has_left_ || !lane.link->idle()) && lane.link->establish();
    if (is_ready) advance_lane(index);
    const bool is_complete = is_ready && lane.done == lane.staged;
    if (cancels || (lane.link->idle() && (is_complete || other_has_left_ || !lane.link->status().ok()))) {
      lane = {};
    } else if (lane.blocked == nullptr) {
      lane.blocked = std::make_unique<BlockedPath>(id_of(index), peer_nics_[index]);
    }
  }
  if (std::ranges::all_of(lanes_, [](const Lane& lane) { return lane.staged == 0; })) unpin();
  return std::ranges::any_of(lanes_, [](const Lane& lane) { return lane.link != nullptr; });
}

void Sender::stage_parts(Send& send) {
  for (size_t index = 0; index < send.parts.size(); ++index) {
    if (const Part old = send.parts[index]; !has_path(usable_, old.lane)) {
      const auto most = static_cast<uint32_t>(
          std::min(old.bytes, std::max(kSmallestDivided, send.buffer.bytes / paths_ / kLineBytes * kLineBytes)));
      send.parts[index] = {old.offset, most, detours_->pick(most, usable_)};
      if (most < old.bytes) send.parts.push_back({old.offset + most, old.bytes - most});
    }
    for (Part& part = send.parts[index]; part.waits && lanes_[part.lane].has_room();
         part.waits = part.staged < part.bytes) {
      const size_t offset = part.offset + part.staged,
                   bytes = std::min(part.bytes - part.staged, piece_bytes(part.lane));
      uint8_t* const from = static_cast<uint8_t*>(send.buffer.data) + offset;
      const Buffer to = slot(part.lane, lanes_[part.lane].staged, kLineBytes, bytes);
      if (bytes > 0 && needs_loopback(send.buffer.region)) {
        send.ticket = loopback().copy(to, {from, bytes, 0, send.buffer.region});
      } else {
        std::copy_n(from, bytes, static_cast<uint8_t*>(to.data));
      }
      stage(part.lane,
            {Label::Use::Data, send.buffer.tag, send.number, static_cast<uint32_t>(send.buffer.bytes),
             static_cast<uint32_t>(offset)},
            bytes, send.ticket);
      part.staged += bytes;
    }
  }
}

void Sender::stage(size_t index, const Label& label, size_t bytes, uint64_t ticket) {
  Lane& lane = lanes_[index];
  std::memcpy(slot(index, lane.staged, 0, 0).data, &label, sizeof label);
  lane.slots[lane.staged++ % kLaneSlots] = {kLineBytes + bytes, ticket};
}

}  // namespace theseus::nccl_net::site
