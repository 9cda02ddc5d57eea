// A network in memory with a clock of its own, behind the NetBackend interface. Single-threaded and deterministic.
//
// It uses every freedom that the interface gives: it takes messages in parts, and reads registered payloads only when
// it delivers them, as a NIC does.
#pragma once

#include <algorithm>
#include <cstring>
#include <deque>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <tuple>
#include <vector>

#include "transport/backend.h"

namespace theseus::testing {

// One connection.
struct FakeLink {
  struct Piece {
    std::string copy;
    const uint8_t* registered = nullptr;  // instead of `copy`
    size_t bytes = 0;
    size_t delivered = 0;
  };
  int source = 0;
  int rail = 0;
  size_t send_capacity = 0;
  size_t recv_capacity = 256 << 10;
  std::deque<Piece> queue;  // taken, not delivered
  size_t queued_bytes = 0;
  std::string delivered;  // not read
  std::deque<Receipt> receipts;
  uint64_t delivered_at_ns = 0;
  size_t acknowledging = 0;  // delivered in the last tick, which the sender does not know yet
  bool broken = false;
  bool forgotten = false;  // nothing passes any more, not even its end
  bool sender_gone = false;
  bool receiver_gone = false;

  size_t deliver(size_t limit) {
    size_t moved = 0;
    while (!queue.empty() && !broken && !forgotten && moved < limit && delivered.size() < recv_capacity) {
      Piece& piece = queue.front();
      const size_t bytes = std::min({piece.bytes - piece.delivered, limit - moved, recv_capacity - delivered.size()});
      const char* from =
          piece.registered != nullptr ? reinterpret_cast<const char*>(piece.registered) : piece.copy.data();
      delivered.append(from + piece.delivered, bytes);
      moved += bytes;
      piece.delivered += bytes;
      if (piece.delivered == piece.bytes) queue.pop_front();
    }
    queued_bytes -= moved;
    return moved;
  }
  void copy_registered() {
    for (Piece& piece : queue) {
      if (piece.registered == nullptr) continue;
      piece.copy.assign(reinterpret_cast<const char*>(piece.registered), piece.bytes);
      piece.registered = nullptr;
    }
  }
};

class FakeNetwork {
 public:
  static constexpr uint64_t kTickNs = 250'000;

  FakeNetwork(int rails, double bytes_per_second) : rates_(static_cast<size_t>(rails), bytes_per_second) {}

  // Shared by all networks, as flow counters are, which count no time twice.
  static uint64_t now() { return now_ns_; }
  static void skip(uint64_t nanoseconds) { now_ns_ += nanoseconds; }
  int rails() const { return static_cast<int>(rates_.size()); }
  // For each sending rank. 0: the rail drops everything, and reports no error.
  void set_rate(int rail, double bytes_per_second) { rates_[static_cast<size_t>(rail)] = bytes_per_second; }
  double rate(int rail) const { return rates_[static_cast<size_t>(rail)]; }
  // The rail's connections end with an error, and lose what they had not delivered.
  void reset_connections(int rail) {
    for (const auto& link : links_) link->broken |= link->rail == rail;
  }

  // As by a firewall: the rail's present connections drop everything from now on, and report no error.
  void forget_connections(int rail) {
    for (const auto& link : links_) link->forgotten |= link->rail == rail;
  }
  // The rail's new connections are refused.
  void set_refusing(int rail, bool refusing) { refusing ? (void)refusing_.insert(rail) : (void)refusing_.erase(rail); }
  bool connects(int rail) const { return rate(rail) > 0 && !refusing_.contains(rail); }
  bool passes(const FakeLink& link) const { return rate(link.rail) > 0 && !link.forgotten; }
  // Those that either end still has.
  const std::vector<std::shared_ptr<FakeLink>>& links() const { return links_; }

  // The connections of a rank on a rail share its rate.
  void tick() {
    now_ns_ += tick_ns;
    std::erase_if(links_, [](const auto& link) { return link.use_count() == 1; });
    std::map<std::pair<int, int>, size_t> used;
    for (size_t i = 0; i < links_.size(); ++i) {
      FakeLink& link = *links_[(i + ticks_) % links_.size()];
      if (!passes(link) || link.broken) continue;
      link.acknowledging = 0;
      link.delivered_at_ns = now_ns_;
      if (link.queue.empty()) continue;
      size_t& bytes = used[{link.source, link.rail}];
      const size_t moved =
          link.deliver(static_cast<size_t>(rate(link.rail) * static_cast<double>(tick_ns) / 1e9) - bytes);
      bytes += moved;
      if (late_acknowledgements) link.acknowledging = moved;
    }
    ++ticks_;
  }

  std::shared_ptr<FakeLink> connect(const Route& route, int source, size_t buffer_bytes) {
    auto link = std::make_shared<FakeLink>();
    link->source = source;
    link->rail = route.pair;
    link->send_capacity = buffer_bytes;
    link->delivered_at_ns = now_ns_;
    links_.push_back(link);
    unaccepted_[{route.address, source, route.peer_rail, route.channel}].push_back(link);
    ++connections_;
    return link;
  }
  std::shared_ptr<FakeLink> accept(const RailAddress& address, int source, int rail, int channel) {
    auto& waiting = unaccepted_[{address, source, rail, channel}];
    if (waiting.empty()) return nullptr;
    std::shared_ptr<FakeLink> link = std::move(waiting.front());
    waiting.pop_front();
    return link;
  }
  uint64_t connections() const { return connections_; }

  uint64_t tick_ns = kTickNs;
  bool shows_idle_ends = false;
  bool late_acknowledgements = false;  // by a tick, so that a fault may lose them
  int detaches = 0;
  int registrations = 0;

 private:
  // Long after any time of 0 that stands for "never", or else the first run of a process would differ from later ones.
  static inline uint64_t now_ns_ = 1'000'000'000'000;
  std::vector<double> rates_;
  std::set<int> refusing_;
  std::vector<std::shared_ptr<FakeLink>> links_;
  std::map<std::tuple<RailAddress, int, int, int>, std::deque<std::shared_ptr<FakeLink>>> unaccepted_;
  uint64_t connections_ = 0;
  size_t ticks_ = 0;
};

class FakeSendConnection final : public SendConnection {
 public:
  FakeSendConnection(FakeNetwork& network, const Route& route, int source, size_t buffer_bytes, double timeout)
      : network_(network),
        route_(route),
        source_(source),
        buffer_bytes_(buffer_bytes),
        give_up_ns_(FakeNetwork::now() + static_cast<uint64_t>(timeout * 1e9)) {}
  ~FakeSendConnection() override {
    if (link_ == nullptr) return;
    link_->copy_registered();
    link_->sender_gone = true;
  }

  Result<bool> establish() override {
    if (network_.connects(route_.pair)) link_ = network_.connect(route_, source_, buffer_bytes_);
    if (link_ == nullptr && FakeNetwork::now() >= give_up_ns_)
      return Status::remote("cannot reach " + route_.describe());
    return link_ != nullptr;
  }
  Result<Moved> send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit) override {
    THESEUS_TRY(status());
    const size_t room = link_->send_capacity - std::min(link_->send_capacity, link_->queued_bytes);
    size_t taken = 0, offered = 0;
    const auto take = [&](const void* data, size_t bytes, bool registered) {
      const size_t skipped = std::min(offset, bytes);
      offset -= skipped;
      offered += bytes - skipped;
      bytes = std::min(bytes - skipped, std::min(limit, room) - taken);
      if (bytes == 0) return;
      const auto* from = static_cast<const uint8_t*>(data) + skipped;
      link_->queue.push_back(
          {registered ? "" : std::string(from, from + bytes), registered ? from : nullptr, bytes, 0});
      taken += bytes;
    };
    for (const OutgoingMessage& message : messages) {
      take(message.header, sizeof(MessageHeader), false);
      take(message.payload.data, message.header->bytes, message.payload.region != nullptr && !message.copy);
    }
    link_->queued_bytes += taken;
    return Moved{taken, taken == std::min(offered, limit)};
  }
  void detach() override {
    ++network_.detaches;
    link_->copy_registered();
  }
  bool try_detach() override {
    link_->copy_registered();
    return true;
  }
  Result<std::optional<Receipt>> next_receipt() override {
    THESEUS_TRY(status());
    if (link_->receipts.empty() || !network_.passes(*link_)) return std::optional<Receipt>();
    const Receipt receipt = link_->receipts.front();
    link_->receipts.pop_front();
    return std::optional(receipt);
  }
  void shut_down() override { link_->sender_gone = true; }
  void abort() override {
    if (link_ == nullptr) return;
    link_->forgotten |= !network_.passes(*link_);  // the reset is lost
    link_->broken = true;
  }
  void wait_for_room(WaitSet& waits) const override { waits.until(0); }
  void wait_for_receipt(WaitSet& waits) const override { waits.until(0); }

  std::optional<uint64_t> undelivered_bytes() override { return link_->queued_bytes + link_->acknowledging; }
  bool stalled_by_receiver() override {
    return network_.passes(*link_) && link_->queued_bytes > 0 && link_->delivered.size() >= link_->recv_capacity;
  }
  Status status() override {
    if (!link_->broken && !link_->receiver_gone) return {};
    return Status::remote("connection reset on the way to " + route_.describe());
  }
  bool has_ended() override { return network_.shows_idle_ends && !status().ok(); }
  double silent_seconds() override {
    return network_.passes(*link_) ? 0 : static_cast<double>(FakeNetwork::now() - link_->delivered_at_ns) / 1e9;
  }
  double delivery_rate() override { return network_.rate(link_->rail); }
  void limit_undelivered(size_t bytes) override { link_->send_capacity = bytes; }
  void limit_unsent(size_t bytes) override { link_->send_capacity = bytes; }
  void set_mark(Mark /*mark*/) override {}

 private:
  FakeNetwork& network_;
  const Route& route_;
  const int source_;
  const size_t buffer_bytes_;
  const uint64_t give_up_ns_;
  std::shared_ptr<FakeLink> link_;  // null until it is established
};

class FakeRecvConnection final : public RecvConnection {
 public:
  explicit FakeRecvConnection(std::shared_ptr<FakeLink> link) : link_(std::move(link)) {}
  ~FakeRecvConnection() override { link_->receiver_gone = true; }

  Moved receive(MessageSink& sink, size_t limit) override {
    std::string& data = link_->delivered;
    size_t read = 0;
    while (!end_.has_value() && read < limit) {
      if (!inside_message()) {
        MessageHeader header;
        if (!sink.has_room() || data.size() - read < sizeof header) break;
        std::memcpy(static_cast<void*>(&header), data.data() + read, sizeof header);
        read += sizeof header;
        destination_ = sink.begin_message(header).data;
        missing_ = header.bytes;
      }
      const size_t bytes = std::min(missing_, data.size() - read);
      if (destination_ != nullptr) destination_ = std::copy_n(data.data() + read, bytes, destination_);
      read += bytes;
      missing_ -= bytes;
      if (missing_ > 0) break;
      if (std::exchange(destination_, nullptr) != nullptr) sink.end_message();
    }
    data.erase(0, read);
    const bool drained = data.size() < sizeof(MessageHeader) && !link_->forgotten &&
                         (link_->broken || (link_->sender_gone && link_->queue.empty()));
    // As over TCP, the end is found only by a read, behind all that has arrived.
    if (drained && !end_.has_value() && (inside_message() ? data.empty() : sink.has_room())) {
      end_ = link_->broken || inside_message() ? Status::remote("connection reset") : Status();
    }
    return {read, false};
  }
  bool inside_message() const override { return missing_ > 0; }
  void discard_message() override { destination_ = nullptr; }
  const Status* end() const override { return end_.has_value() ? &*end_ : nullptr; }
  bool send_receipt(const Receipt& receipt) override {
    link_->receipts.push_back(receipt);
    return true;
  }
  void wait_for_data(WaitSet& waits) const override { waits.until(0); }
  void set_mark(Mark /*mark*/) override {}

 private:
  const std::shared_ptr<FakeLink> link_;
  uint8_t* destination_ = nullptr;
  size_t missing_ = 0;
  std::optional<Status> end_;
};

class FakeBackend final : public NetBackend {
 public:
  FakeBackend(FakeNetwork& network, int rank, RailAddress address)
      : network_(network), rank_(rank), address_(std::move(address)) {}

  int rails() const override { return network_.rails(); }
  Result<RailAddress> listen(int /*rail*/) override { return address_; }
  Result<std::string> describe_path(const Route& route) const override { return address_ + " - " + route.address; }
  bool can_reconnect() const override { return true; }
  bool outlives_process() const override { return true; }
  bool registers_memory() const override { return true; }
  Result<std::unique_ptr<MemoryRegion>> register_memory(const MemoryRange& /*range*/) override {
    ++network_.registrations;
    return std::make_unique<MemoryRegion>();
  }
  std::unique_ptr<SendConnection> connect(const Route& route, size_t buffer_bytes, double timeout) override {
    return std::make_unique<FakeSendConnection>(network_, route, rank_, buffer_bytes, timeout);
  }
  uint64_t arrivals() const override { return network_.connections(); }
  std::unique_ptr<RecvConnection> accept(int peer, int rail, int channel, size_t /*buffer_bytes*/) override {
    std::shared_ptr<FakeLink> link = network_.accept(address_, peer, rail, channel);
    return link == nullptr ? nullptr : std::make_unique<FakeRecvConnection>(std::move(link));
  }
  void wait_for_arrival(WaitSet& waits) override { waits.until(0); }
  void reset_arrival_event() override {}
  void flush_arrivals() override {}
  Status status() const override { return {}; }

 private:
  FakeNetwork& network_;
  const int rank_;
  const RailAddress address_;
};

}  // namespace theseus::testing
