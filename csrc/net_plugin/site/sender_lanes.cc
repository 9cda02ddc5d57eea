// The part of Sender that opens lanes and sends pieces over them.
#include <cstring>

#include "net_plugin/site/sender.h"

namespace theseus::nccl_net::site {
namespace {

// The interface cannot cancel a connect, so each attempt may leave something behind in the plugin.
constexpr int kMostDialDoublings = 5;

}  // namespace

void Sender::dial(uint32_t link) {
  Dialling& dialling = dialling_[link];
  dialling.handle.clear();
  dialling.again_at_ns = now_ns_ + (2 * stall_ns_ << std::min(dialling.failures++, kMostDialDoublings));
  control_->send(kOpenLink,
                 WireWriter().number(link).number(++dialling.attempt).number(static_cast<uint32_t>(paths_)).take());
}

void Sender::advance_lanes() {
  if (!pin(paths_)) return;
  const bool has_pieces = has_divided_send();
  if (detours_->active() || has_pieces) advance_loopback();
  PathSet wanted = (detours_->wanted() & ~only_path(0)) | (has_pieces || divides_ ? usable_ : 0);
  // The lane on the own devices finishes the divided messages if all others fail.
  if (has_pieces && usable_ == 0) wanted = first_paths(paths_);
  for (size_t index = 0; index < paths_; ++index) open_lane(index, has_path(wanted, index));
  if (usable_ != 0 && report_.attempt == dialling_[kOwnLink].attempt) {
    for (auto& [tag, stream] : streams_) {
      const Report::Counts counts = report_.of(tag);
      for (Send& send : stream.open) {
        if (send.number >= counts.arrived && send.number < counts.posted) stage_parts(send);
      }
    }
  }
  if (const auto index = detours_->needs_padding();
      index.has_value() && has_path(usable_, *index) && lanes_[*index].has_room()) {
    stage(*index, {Label::Use::Padding}, std::min<uint64_t>(piece_bytes(*index), detours_->in_flight(0)));
  }
  for (size_t index = 0; index < paths_; ++index) advance_lane(index);
  if (wanted == 0 && std::ranges::all_of(lanes_, [](const Lane& lane) { return lane.link == nullptr; })) unpin();
}

// Or closes it.
void Sender::open_lane(size_t index, bool is_wanted) {
  Lane& lane = lanes_[index];
  Dialling& dialling = dialling_[index];
  if (lane.link == nullptr && !dialling.handle.empty()) {
    lane.link = std::make_unique<Link>(access_, nics_[index], std::exchange(dialling.handle, {}), /*greets=*/true);
  }
  if (lane.link != nullptr && lane.link->establish()) {
    dialling.failures = 0;
    if (lane.done == lane.staged) lane.moved_at_ns = now_ns_;
    if (!is_wanted && lane.end == 0) lane.end = lane.staged + kLaneSlots;
    while (lane.staged < lane.end && lane.has_room()) stage(index, {Label::Use::Last}, 0);
    // A lane that stands still keeps its slots, so its pieces can be resent without closing it.
    const bool stands = now_ns_ > lane.moved_at_ns + stall_ns_ || lane.stalls >= kReportsOfStall;
    troubled_ = (troubled_ & ~only_path(index)) | (stands ? only_path(index) : 0);
    usable_ = (usable_ & ~only_path(index)) | (stands || lane.end != 0 ? 0 : only_path(index));
  } else if (lane.staged == 0 && now_ns_ >= dialling.again_at_ns) {
    if (dialling.failures > 0 && is_wanted) troubled_ |= only_path(index);
    drop_lane(index);
    if (is_wanted) dial(static_cast<uint32_t>(index));
  }
}

void Sender::drop_lane(size_t index) {
  Lane& lane = lanes_[index];
  if (lane.link == nullptr) return;
  usable_ &= ~only_path(index);
  const auto is_copying = [this](const Lane::Slot& each) {
    return each.ticket != 0 && !loopback().has_copied(each.ticket);
  };
  if (std::ranges::any_of(lane.slots, is_copying)) return;
  for (; lane.done < lane.posted; ++lane.done) detours_->lost(index, lane.slots[lane.done % kLaneSlots].bytes);
  Link::discard(std::move(lane.link));  // it has failed, or no piece is on its way
  lane = {};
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
  if (lane.end != 0 && (lane.done == lane.end || !lane.link->status().ok())) {
    dialling_[index].again_at_ns = 0;
    drop_lane(index);
  } else if (!lane.link->status().ok()) {
    troubled_ |= only_path(index);
    drop_lane(index);
  }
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
