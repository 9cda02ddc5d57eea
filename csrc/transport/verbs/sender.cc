#include "transport/verbs/sender.h"

#include <algorithm>
#include <atomic>
#include <cstring>

#include "base/clock.h"
#include "base/env.h"
#include "base/notice.h"

namespace theseus::verbs {
namespace {

// Turns also follow single completions, too closely for a rate.
constexpr uint64_t kRateIntervalNs = 25'000'000;
// Only a whole write is acknowledged, so several must fit into a slow rail's window, or the link idles between them.
constexpr size_t kWritesInAWindow = 4;
constexpr size_t kMaxQueuedReceipts = 4096;
constexpr double kLongestLingerSeconds = 30;  // an abort waits too, and its peer may be in a debugger

// How long a rank that ends waits for its last bytes to arrive, at most. An outage must not lose them.
uint64_t linger_ns() {
  return static_cast<uint64_t>(1e9 * std::min(2 * silence_limit(settings::heartbeat_timeout()), kLongestLingerSeconds));
}

}  // namespace

void WorkingRails::set(const Route& route, bool works) {
  if (route.channel > kSpareChannel) return;
  const std::lock_guard lock(mutex_);
  if (works) {
    rails_[route.peer].insert(route.pair);
  } else {
    rails_[route.peer].erase(route.pair);
  }
}

bool WorkingRails::has_other(const Route& route) const {
  const std::lock_guard lock(mutex_);
  const auto found = rails_.find(route.peer);
  return found != rails_.end() && found->second.size() > found->second.count(route.pair);
}

void WorkingRails::give_up(const Status& why) {
  const std::lock_guard lock(mutex_);
  if (failed_) return;
  failure_ = why;
  failed_ = true;
}

Status WorkingRails::status() const { return failed_.load(std::memory_order_acquire) ? failure_ : Status(); }

StreamSender::StreamSender(Service& service, const Domain& domain, std::unique_ptr<Ring> ring,
                           std::shared_ptr<Wakeup> wakeup, std::shared_ptr<SideChannel> side_channel, Route route,
                           std::shared_ptr<WorkingRails> working, uint32_t most_lanes)
    : Endpoint(service, domain, std::move(ring), std::move(wakeup), std::move(side_channel)),
      route_(std::move(route)),
      working_(std::move(working)),
      most_undelivered_(ring_->size()),
      most_unsent_(ring_->size()),
      longest_write_(std::min(kShortWriteBytes, ring_->size() / kWritesInAWindow)),
      pairs_({.max_pairs = most_lanes, .stop_together = true, .has_fallback = true}, now_ns()) {
  most_lanes_ = most_lanes;
}

void StreamSender::start(const StreamRequest& request) {
  const std::lock_guard lock(mutex_);
  heard_at_ns_ = now_ns();
  number_ = side_channel_->open(request, begin_service());
}

// It takes no bytes before the peer has answered, so that a send to a rank that has left does not seem to succeed.
Result<bool> StreamSender::establish() {
  const std::lock_guard lock(mutex_);
  THESEUS_TRY(end_);
  if (established_ || !side_channel_->answered()) return established_;
  established_ = true;
  heard_at_ns_ = now_ns();
  working_->set(route_, true);
  want_lanes();
  return true;
}

void StreamSender::close() {
  const std::lock_guard lock(mutex_);
  if (closing_ || !end_.ok()) return;
  if (!established_) return on_close({});
  advance();
  closing_ = true;
  working_->set(route_, false);
  drop_lanes();
  copy_borrowed(acknowledged_);
  advance();
}

bool StreamSender::delivering() {
  const std::lock_guard lock(mutex_);
  advance();
  if (!end_.ok() || receiver_has_all() || (lane_ == nullptr && side_channel_->overdue())) return false;
  if (linger_ends_ns_ == 0) linger_ends_ns_ = now_ns() + linger_ns();
  return now_ns() < linger_ends_ns_;
}

bool StreamSender::receiver_has_all() const {
  return acknowledged_ == sendable_end() || (lane_ != nullptr && placements_.waits_at(acknowledged_));
}

bool StreamSender::finish() {
  close();
  return !delivering();
}

// ---- The data path ----

// A lane carries one class, so what is under way must arrive before another lane takes over.
size_t StreamSender::room() {
  const bool switches = lane_ != nullptr && lane_->life->fabric_class != class_ && ready_lane(class_) != nullptr;
  const size_t most = std::min({most_undelivered_, 2 * most_unsent_, ring_->size()});
  const auto undelivered = static_cast<size_t>(written_ - acknowledged_);
  return switches || undelivered >= most ? 0 : most - undelivered;
}

// Skips `offset` bytes, and lowers that by what it has skipped. Returns the bytes taken.
size_t StreamSender::append(const Payload& payload, size_t bytes, bool copy, size_t& offset, size_t limit) {
  const size_t skipped = std::min(offset, bytes);
  offset -= skipped;
  bytes = std::min(bytes - skipped, limit);
  if (bytes == 0) return 0;
  if (payload.region != nullptr && !copy && (bytes >= kSmallestBorrowed || payload.device() != nullptr)) {
    borrowed_.push_back({{written_, written_ + bytes}, payload + skipped});
  } else {
    put(written_, payload + skipped, bytes);
  }
  written_ += bytes;
  return bytes;
}

void StreamSender::put(uint64_t position, const Payload& from, size_t bytes) {
  if (Status copied = ring_->put(position, from, bytes); !copied.ok()) copy_failure_ = std::move(copied);
}

Result<Moved> StreamSender::send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit) {
  const std::lock_guard lock(mutex_);
  if (!end_.ok()) return end_;
  size_t offered = 0;
  for (const OutgoingMessage& message : messages) offered += message.length();
  offered = std::min(offered - offset, limit);
  if (room() < offered) advance();
  const size_t taken = std::min(offered, room());
  size_t left = taken;
  for (const OutgoingMessage& message : messages) {
    auto* const header = reinterpret_cast<uint8_t*>(const_cast<MessageHeader*>(message.header));
    const size_t rest_of_header = sizeof(MessageHeader) - std::min(offset, sizeof(MessageHeader));
    const size_t of_header = append({header}, sizeof(MessageHeader), message.copy, offset, left);
    if (of_header > 0 && of_header == rest_of_header) {
      placements_.add_payload(message.header->sequence, {written_, written_ + message.header->bytes});
    }
    left -= of_header;
    left -= append(message.payload, message.header->bytes, message.copy, offset, left);
  }
  if (taken > 0) advance();
  return Moved{taken, taken == offered};
}

void StreamSender::advance() {
  if (!copy_failure_.ok()) on_close(copy_failure_);
  if (!end_.ok() || !established_) return;
  if (pairs_.parked() && !closing_ && sent_ == written_) return;
  if (lane_ != nullptr) post_writes();
  // Without this, what waits would be sent only at the service's next turn if the user stays away.
  if (sent_ != written_ || lane_ == nullptr) arm();
  poll([this](const abi::Completion& completion) { take_completion(completion); });
  if (closing_ || (!failure().ok() && !working_->has_other(route_))) send_over_side_channel();
  if (closing_ && acknowledged_ == written_) return on_close({});
  if (closing_ || !failure().ok() || !copy_failure_.ok()) return;
  choose_lane();
  if (lane_ != nullptr) post_writes();
}

void StreamSender::take_completion(const abi::Completion& completion) {
  const auto lane = lanes_.find(lane_of(completion.id));
  if (lane == lanes_.end()) return;
  if (completion.status != 0) return fail_lanes(lane->second, failure_of(completion));
  if (is_receive(completion.id)) {
    if (const uint32_t value = immediate_of(completion); is_flagged(value)) {
      placements_.add_offer(ring_->offers()[value / 2 % kOfferTableEntries]);
    } else {
      consumed_ = std::min(advanced(consumed_, value), written_);
      acknowledge(consumed_);
    }
    if (const Status posted = lane->second.pair->post_receives(1); !posted.ok()) fail_lanes(lane->second, posted);
    return;
  }
  acknowledge(advanced(acknowledged_, static_cast<uint32_t>(completion.id)));
  QueuePairSet::Pair& life = *lane->second.life;
  if (++life.acknowledged < life.posted || life.state != QueuePairSet::State::Probing) return;
  pairs_.drained(life);
  if (lane_ == nullptr) {
    // A write tells the receiver that all before it has arrived, so the lane repeats what the side channel still has.
    lane_ = &lane->second;
    sent_ = acknowledged_;
  }
  run_actions();
}

void StreamSender::acknowledge(uint64_t position) {
  acknowledged_ = std::max(acknowledged_, position);
  sent_ = std::max(sent_, acknowledged_);
  while (!borrowed_.empty() && borrowed_.front().range.end <= acknowledged_) borrowed_.pop_front();
  placements_.forget(consumed_);
}

void StreamSender::post_writes() {
  const uint64_t end = sendable_end();
  if (sent_ >= end) return;
  auto borrowed = borrowed_.begin();
  while (lane_ != nullptr && sent_ < end && lane_->life->posted - lane_->life->acknowledged < kWritesInFlight) {
    while (borrowed != borrowed_.end() && borrowed->range.end <= sent_) ++borrowed;
    const bool is_borrowed = borrowed != borrowed_.end() && borrowed->range.begin <= sent_;
    const uint64_t source_end = borrowed == borrowed_.end() ? end
                                : is_borrowed               ? borrowed->range.end
                                                            : borrowed->range.begin;
    const uint64_t until_wrap = ring_->run_from(sent_);
    // Only a write from the caller's memory to an offered buffer touches neither ring.
    const uint64_t most =
        std::min({uint64_t{longest_write_}, end - sent_, source_end - sent_, is_borrowed ? UINT64_MAX : until_wrap});
    const Placements::Target target = placements_.target_of(sent_, most);
    if (target.bytes == 0) return;
    const auto bytes = static_cast<uint32_t>(target.address != 0 ? target.bytes : std::min(target.bytes, until_wrap));
    if (is_borrowed) {
      const uintptr_t from = reinterpret_cast<uintptr_t>(borrowed->memory.data) + (sent_ - borrowed->range.begin);
      post({from, bytes, RailRegistrations::of(borrowed->memory, route_.rail).local_key()}, target);
    } else {
      post({reinterpret_cast<uintptr_t>(ring_->at(sent_)), bytes, ring_->registration().local_key()}, target);
    }
  }
}

void StreamSender::post(const abi::Segment& from, const Placements::Target& target) {
  const bool placed = target.address != 0;
  const uint64_t to = placed ? target.address : remote_ring_ + ring_->offset_of(sent_);
  sent_ += from.length;
  write(*lane_, {request_id(lane_->life->id, false, sent_), immediate(sent_, placed), from, to,
                 placed ? target.key : remote_key_});
}

void StreamSender::send_over_side_channel() {
  static std::atomic<bool> warned{false};
  if (!closing_ && sent_ < sendable_end() && !warned.exchange(true)) {
    warn_user("no RDMA path leads to " + route_.describe() +
              ", so TCP carries the data until one does: " + failure().message());
  }
  copy_borrowed(sent_);
  while (sent_ < sendable_end() && copy_failure_.ok()) {
    const auto bytes = std::min<size_t>({sendable_end() - sent_, ring_->run_from(sent_), kShortWriteBytes});
    signal(Signal::Data,
           WireWriter().number(sent_).raw({reinterpret_cast<const char*>(ring_->at(sent_)), bytes}).take());
    sent_ += bytes;
  }
  placements_.pass(sent_);
}

// A write that is under way may still read the caller's memory, so its lane has to go.
void StreamSender::detach() {
  if (try_detach()) return;
  const std::lock_guard lock(mutex_);
  if (borrowed_.empty()) return;
  replace_lanes();
  copy_borrowed(acknowledged_);
}

bool StreamSender::try_detach() {
  const std::lock_guard lock(mutex_);
  advance();
  copy_borrowed(sent_);
  return borrowed_.empty();
}

void StreamSender::copy_borrowed(uint64_t from) {
  while (!borrowed_.empty() && borrowed_.back().range.end > from) {
    auto& [range, memory] = borrowed_.back();
    const uint64_t begin = std::max(range.begin, from);
    put(begin, memory + (begin - range.begin), range.end - begin);
    range.end = begin;
    if (range.end <= std::max(range.begin, acknowledged_)) borrowed_.pop_back();
  }
}

// ---- Turns and signals ----

// A dead lane is mended here, and so is a dead side channel. The connection ends only if bytes wait, and neither of the
// two nor another rail has led to the peer for the time limit.
Status StreamSender::check_reachable(uint64_t now) const {
  if (established_ && (lane_ != nullptr || acknowledged_ == written_)) return {};
  if (!side_channel_->overdue() || (!closing_ && working_->has_other(route_))) return {};
  Status silent = side_channel_->check(static_cast<double>(now - heard_at_ns_) / 1e9);
  if (silent.ok() || failure().ok()) return silent;
  return {silent.code(), silent.message() + "; over RDMA port " + port_.name() + ", " + failure().message()};
}

void StreamSender::on_turn(uint64_t now) {
  if (!end_.ok()) return;
  if (const Status reachable = check_reachable(now); !reachable.ok()) {
    on_close(reachable);
    if (established_ && !closing_) working_->give_up(end_);
    return wakeup_->raise();
  }
  if (!established_) return;
  const uint64_t before = acknowledged_;
  advance();
  if (!end_.ok()) return;
  if (acknowledged_ != before) wakeup_->raise();
  // Without a lane, the credit that bytes wait for may never come.
  const bool is_excused = acknowledged_ == written_ || (lane_ != nullptr && receiver_has_all());
  if (acknowledged_ != rated_bytes_ || is_excused) {
    if (now >= heard_at_ns_ + kRateIntervalNs) {
      rate_ = static_cast<double>(acknowledged_ - std::exchange(rated_bytes_, acknowledged_)) * 1e9 /
              static_cast<double>(now - std::exchange(heard_at_ns_, now));
    }
  }
  if (!closing_) tick(now);
}

bool StreamSender::take_progress(WireReader& in) {
  const auto arrived = in.number<uint64_t>();
  const auto consumed = in.number<uint64_t>();
  if (!in.at_end() || consumed > arrived || arrived > written_) return false;
  consumed_ = std::max(consumed_, consumed);
  acknowledge(arrived);
  return true;
}

bool StreamSender::on_signal(Signal signal, WireReader& in) {
  bool understood = false;
  if (signal == Signal::Opened) understood = take_opened(in);
  if (signal == Signal::Progress) understood = take_progress(in);
  if (signal == Signal::Broken) {
    const auto lane = in.number<uint32_t>();
    const std::string why = in.text();
    understood = in.at_end();
    if (understood && lanes_.contains(lane)) fail_lanes(lanes_.at(lane), Status::remote("at the peer, " + why));
  }
  if (signal == Signal::Withdrawn) {
    const auto lane = in.number<uint32_t>();
    understood = in.at_end();
    if (understood && lanes_.contains(lane)) replace_lanes();
  }
  if (signal == Signal::Park) {
    understood = in.at_end();
    if (understood && idle_position().has_value()) park();
  }
  if (signal == Signal::Receipt && in.left() == sizeof(Receipt)) {
    // Each receipt repeats what the earlier ones of its port said.
    if (receipts_.size() == kMaxQueuedReceipts) receipts_.pop_front();
    std::memcpy(static_cast<void*>(&receipts_.emplace_back()), in.raw(sizeof(Receipt)).data(), sizeof(Receipt));
    understood = true;
  }
  if (understood) advance();
  return understood;
}

void StreamSender::on_close(const Status& why) {
  if (!end_.ok()) return;
  poll([this](const abi::Completion& completion) {
    if (completion.status == 0) take_completion(completion);
  });
  end_ = Status::remote((established_ ? "lost the connection while sending to " : "cannot reach ") + route_.describe() +
                        ": " + (why.ok() ? "it was closed" : why.message()));
  lanes_.clear();
  lane_ = nullptr;
  borrowed_.clear();
  working_->set(route_, false);
  close_side_channel();
}

// ---- Waiting, measurements and hints ----

Result<std::optional<Receipt>> StreamSender::next_receipt() {
  const std::lock_guard lock(mutex_);
  if (receipts_.empty()) return end_.ok() ? Result<std::optional<Receipt>>(std::optional<Receipt>()) : end_;
  const Receipt receipt = receipts_.front();
  receipts_.pop_front();
  return std::optional(receipt);
}

void StreamSender::wait_for_room(WaitSet& waits) {
  const std::lock_guard lock(mutex_);
  arm();
  advance();
  if ((established_ ? room() > 0 : side_channel_->answered()) || !end_.ok()) wakeup_->raise();
  waits.readable(wakeup_->fd());
}

void StreamSender::wait_for_receipt(WaitSet& waits) {
  const std::lock_guard lock(mutex_);
  if (!receipts_.empty() || !end_.ok()) wakeup_->raise();
  waits.readable(wakeup_->fd());
}

void StreamSender::wait_for_delivery(WaitSet& waits) {
  const std::lock_guard lock(mutex_);
  arm();
  advance();
  if (std::exchange(reported_, acknowledged_) != acknowledged_) wakeup_->raise();
  waits.readable(wakeup_->fd());
}

uint64_t StreamSender::undelivered_bytes() {
  const std::lock_guard lock(mutex_);
  advance();
  reported_ = acknowledged_;
  return written_ - acknowledged_;
}

bool StreamSender::stalled_by_receiver() {
  const std::lock_guard lock(mutex_);
  return acknowledged_ != written_ && receiver_has_all();
}

Status StreamSender::status() {
  const std::lock_guard lock(mutex_);
  return end_;
}

double StreamSender::delivery_rate() {
  const std::lock_guard lock(mutex_);
  return rate_;
}

// The limit follows the rail's measured speed, so writes grow beyond kShortWriteBytes only on a fast one.
// At the full limit, a write may carry a whole message.
void StreamSender::limit_undelivered(size_t bytes) {
  const std::lock_guard lock(mutex_);
  most_undelivered_ = std::max(bytes, kShortWriteBytes);
  longest_write_ = most_undelivered_ >= ring_->size() ? ring_->size() / 2 : most_undelivered_ / kWritesInAWindow;
}

// What is posted cannot be overtaken either, so room() allows as much again for that.
void StreamSender::limit_unsent(size_t bytes) {
  const std::lock_guard lock(mutex_);
  most_unsent_ = std::max(bytes, kShortWriteBytes / 2);
}

void StreamSender::set_class(FabricClass fabric_class) {
  const std::lock_guard lock(mutex_);
  class_ = fabric_class;
}

void StreamSender::expect_offers() {
  const std::lock_guard lock(mutex_);
  placements_.expect_offers();
}

}  // namespace theseus::verbs
