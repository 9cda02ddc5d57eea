#include "net_plugin/site/receiver.h"

#include <cstring>

#include "net_plugin/copy_lines.h"

namespace theseus::nccl_net::site {

// Parts overlap when a second lane carries them.
void Receiver::Arrival::add(size_t from, size_t to) {
  size_t& end = from <= filled ? filled : beyond[from];
  end = std::max(end, to);
  for (auto next = beyond.begin(); next != beyond.end() && next->first <= filled; next = beyond.erase(next)) {
    filled = std::max(filled, next->second);
  }
}

bool Receiver::Operation::has_arrived(size_t index) const {
  return request == nullptr && arrivals[index].filled >= arrivals[index].bytes && arrivals[index].copies == 0;
}

Status Receiver::open() {
  own_ = std::make_unique<Link>(access_, nics_[0], "", /*greets=*/false);
  WireWriter ids;
  for (size_t path = 0; path < nics_.size(); ++path) ids.number(id_of(path));
  control_->send(kNics, ids.take());
  announce(kOwnLink, 0, *own_);
  return WrappedEnd::open();
}

Result<bool> Receiver::establish() {
  const auto lock = enter();
  if (own_->establish()) return true;
  if (!own_->status().ok()) fail(own_->status());
  THESEUS_TRY(failure_);
  return false;
}

void Receiver::announce(uint32_t link, uint32_t attempt, const Link& listening) {
  if (!listening.status().ok()) return;
  control_->send(kListens, WireWriter()
                               .number(link)
                               .number(attempt)
                               .number(static_cast<uint32_t>(slot_bytes_))
                               .raw(listening.handle())
                               .take());
}

bool Receiver::take(uint32_t kind, WireReader& in) {
  if (kind == kOpenLane || kind == kCloseLane) {
    const auto lane = in.number<uint32_t>(), attempt = kind == kOpenLane ? in.number<uint32_t>() : 0;
    const size_t paths = kind == kOpenLane ? in.number<uint32_t>() : paths_;
    if (paths > nics_.size() || lane >= paths || (paths_ != 0 && paths != paths_)) return false;
    paths_ = paths;
    to_reopen_[lane] = attempt;
    return true;
  }
  if (kind == kPieces) {
    for (Lane& lane : lanes_) lane.announced = std::max(lane.announced, in.number<uint64_t>());
    return true;
  }
  if (kind == kDivide) switch_division(in);
  send_report();
  return kind == kDivide || kind == kAsk;
}

// The sender holds these messages back until it has the report.
void Receiver::switch_division(WireReader& in) {
  ++state_.switches;
  divides_ = in.flag();
  while (in.ok() && in.left() > 0) {
    const int tag = in.number<int>();
    divided_from_[tag] = in.number<uint64_t>();
  }
  for (Operation& receive : open_) {
    for (size_t index = 0; index < receive.arrivals.size(); ++index) {
      Arrival& arrival = receive.arrivals[index];
      if (arrival.number >= divided_from_[receive.buffers[index].tag]) arrival.divided = divides_;
    }
  }
}

void Receiver::send_report() {
  for (auto& [tag, counts] : state_.tags) counts.arrived = counts.posted;
  for (const Operation& receive : open_) {
    for (size_t index = 0; index < receive.arrivals.size(); ++index) {
      Report::Counts& counts = state_.tags[receive.buffers[index].tag];
      if (!receive.has_arrived(index)) counts.arrived = std::min(counts.arrived, receive.arrivals[index].number);
    }
  }
  state_.reaches_memory = reaches_memory();
  std::ranges::transform(lanes_, state_.pieces.begin(), &Lane::received);
  control_->send(kReport, state_.encode());
  has_news_ = false;
}

bool Receiver::uses(const void* region) const {
  return std::ranges::any_of(
      open_, [region](const Operation& each) { return std::ranges::count(each.buffers, region, &Buffer::region) > 0; });
}

Receiver::Operation& Receiver::add_operation(std::span<const Buffer> buffers, void* request) {
  if (unused_.empty()) unused_.emplace_back().end = this;
  open_.splice(open_.end(), unused_, unused_.begin());
  Operation& added = open_.back();
  added.buffers.assign(buffers.begin(), buffers.end());
  added.arrivals.clear();
  added.request = request;
  return added;
}

Result<Request*> Receiver::post(std::span<const Buffer> buffers) {
  const auto lock = enter();
  THESEUS_TRY(failure_);
  void* const request = own_->post(buffers);
  if (request == nullptr) {
    advance();
    THESEUS_TRY(failure_);
    return nullptr;
  }
  Operation& receive = add_operation(buffers, request);
  for (const Buffer& buffer : buffers) {
    const uint64_t number = state_.tags[buffer.tag].posted++;
    receive.arrivals.push_back({number, divides_ && number >= divided_from_[buffer.tag]});
  }
  if (divides_) send_report();
  return &receive;
}

// The loopback writes through the same device, so one flush serves for both.
Result<Request*> Receiver::flush(std::span<const Buffer> buffers) {
  const auto lock = enter();
  THESEUS_TRY(failure_);
  void* const request = own_->flush(buffers);
  check_own_link();
  THESEUS_TRY(failure_);
  return request == nullptr ? nullptr : &add_operation(buffers, request);
}

void Receiver::test_own(Operation& receive) {
  int sizes[kMaxGrouped] = {};
  if (!own_->test(receive.request, sizes)) return;
  for (size_t index = 0; index < receive.arrivals.size(); ++index) {
    Arrival& arrival = receive.arrivals[index];
    arrival.add(0, static_cast<size_t>(sizes[index]));
    if (!arrival.divided) arrival.bytes = arrival.filled;
    has_news_ |= (divides_ || arrival.divided) && receive.has_arrived(index);
  }
}

bool Receiver::is_received(Operation& receive) {
  test_own(receive);
  for (size_t index = 0; index < receive.arrivals.size(); ++index) {
    if (receive.has_arrived(index)) continue;
    if (receive.arrivals[index].divided && seems_deserted()) fail(sender_has_left());
    return false;
  }
  return true;
}

Result<bool> Receiver::test(Request& request, int* sizes) {
  advance_lingering();
  const auto lock = enter();
  auto& operation = static_cast<Operation&>(request);
  if (failure_.ok()) advance();
  THESEUS_TRY(failure_);
  const bool done = operation.arrivals.empty() ? own_->test(operation.request) : is_received(operation);
  if (has_news_) send_report();
  if (!done) {
    check_own_link();
    THESEUS_TRY(failure_);
    return false;
  }
  for (size_t index = 0; sizes != nullptr && index < operation.arrivals.size(); ++index) {
    sizes[index] = static_cast<int>(operation.arrivals[index].bytes);
  }
  unused_.splice(unused_.begin(), open_,
                 std::ranges::find_if(open_, [&](const Operation& each) { return &each == &operation; }));
  return true;
}

void Receiver::advance() {
  ++state_.calls;
  std::erase_if(to_reopen_, [this](const auto& each) { return reopen(each.first, each.second); });
  check_own_link();
  if (slot_bytes_ > 0) {
    advance_loopback();
    has_news_ |= state_.reaches_memory != reaches_memory();
    // NCCL tests only its oldest receive, but the sender needs to know of all that have arrived.
    for (Operation& receive : open_) {
      if (!receive.arrivals.empty()) test_own(receive);
      if (receive.request != nullptr) break;
    }
    for (size_t index = 0; index < paths_; ++index) advance_lane(index);
    if (std::ranges::all_of(lanes_, [](const Lane& lane) { return lane.link == nullptr; })) unpin();
  }
  if (has_news_) send_report();
}

// False: later.
bool Receiver::reopen(uint32_t lane, uint32_t attempt) {
  Lane& old = lanes_[lane];
  if (old.link != nullptr && (!old.link->idle() || old.placed < old.announced)) return false;
  old = {};
  if (attempt == 0 || !pin(paths_)) return true;
  old.link = std::make_unique<Link>(access_, nics_[lane], "", /*greets=*/true);
  announce(lane, attempt, *old.link);
  return true;
}

void Receiver::advance_lane(size_t index) {
  Lane& lane = lanes_[index];
  if (lane.link == nullptr) return;
  for (int sizes[kMaxGrouped] = {}; lane.link->test(lane.slots[lane.received % kLaneSlots].request, sizes);
       ++lane.received) {
    std::cmp_less(sizes[0], kLineBytes) ? fail(malformed()) : place(index, static_cast<size_t>(sizes[0]) - kLineBytes);
  }
  for (; lane.placed < lane.received; ++lane.placed) {
    Lane::Slot& next = lane.slots[lane.placed % kLaneSlots];
    if (next.copying == nullptr) continue;
    if (!loopback().has_copied(next.ticket)) break;
    has_news_ |= --std::exchange(next.copying, nullptr)->copies == 0;
  }
  post_slots(index);
}

void Receiver::post_slots(size_t index) {
  Lane& lane = lanes_[index];
  for (; lane.link->establish() && lane.posted < std::min(lane.placed + kLaneSlots, lane.announced); ++lane.posted) {
    const Buffer buffer = slot(index, lane.posted, 0, slot_bytes_);
    void* const request = lane.link->post({&buffer, 1});
    if (request == nullptr) break;
    lane.slots[lane.posted % kLaneSlots].request = request;
  }
}

// The sender may wait for a receive for each piece that it has announced.
bool Receiver::drain_lanes(bool cancels) {
  for (size_t index = 0; index < paths_; ++index) {
    Lane& lane = lanes_[index];
    if (lane.link == nullptr) continue;
    while (lane.link->test(lane.slots[lane.received % kLaneSlots].request)) ++lane.received;
    lane.placed = lane.received;
    if (!other_has_left_) post_slots(index);
    if (!lane.link->idle()) lane.link->establish();  // tests the greeting
    const bool is_complete = other_has_closed_ && lane.link->ready() && lane.received == lane.announced;
    if (cancels || (lane.link->idle() && (is_complete || other_has_left_ || !lane.link->status().ok()))) lane = {};
  }
  const auto is_open = [](const Lane& lane) { return lane.link != nullptr; };
  const auto has_slots = [&](const Lane& lane) { return is_open(lane) && (lane.announced > 0 || !other_has_closed_); };
  if (std::ranges::none_of(lanes_, has_slots)) unpin();
  return std::ranges::any_of(lanes_, is_open);
}

// A piece without an open receive is the repeat of one that has arrived.
void Receiver::place(size_t index, size_t bytes) {
  Lane& lane = lanes_[index];
  Label label;
  std::memcpy(&label, slot(index, lane.received, 0, 0).data, sizeof label);
  if (label.use != Label::Use::Data) return;
  if (label.offset + bytes > label.message_bytes) return fail(malformed());
  for (Operation& receive : open_) {
    for (size_t part = 0; part < receive.arrivals.size(); ++part) {
      Arrival& arrival = receive.arrivals[part];
      const Buffer& buffer = receive.buffers[part];
      if (buffer.tag != label.tag || arrival.number != label.message || receive.has_arrived(part)) continue;
      if (label.message_bytes > buffer.bytes) return fail(does_not_fit(label.message_bytes, buffer.bytes));
      uint8_t* const to = static_cast<uint8_t*>(buffer.data) + label.offset;
      const Buffer from = slot(index, lane.received, kLineBytes, bytes);
      if (bytes > 0 && needs_loopback(buffer.region)) {
        ++arrival.copies;
        lane.slots[lane.received % kLaneSlots] = {nullptr, &arrival,
                                                  loopback().copy({to, bytes, 0, buffer.region}, from)};
      } else {
        copy_lines(to, static_cast<const uint8_t*>(from.data), bytes);
      }
      arrival.bytes = label.message_bytes;
      arrival.add(label.offset, label.offset + bytes);
      has_news_ |= receive.has_arrived(part);
      return;
    }
  }
}

}  // namespace theseus::nccl_net::site
