// The two ends of a spare connection. It is opened while its rail is healthy, and carries copies of messages whose own
// rail fails, one at a time. Receipts flow back over it.
#pragma once

#include <algorithm>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <span>

#include "transport/attachment.h"
#include "transport/multirail/send_port.h"

namespace theseus {

// The channel of a pair's spare connection. `receiver` is that end of the pairs, which accepts connections by its NIC
// and the channel.
inline int spare_channel(std::span<const RailPair> pairs, size_t pair, int RailPair::* receiver) {
  return kSpareChannel - static_cast<int>(std::ranges::count(pairs.first(pair), pairs[pair].*receiver, receiver));
}

class SpareSender {
 public:
  // Begins to connect.
  SpareSender(const RailContext& context, Route route);

  // Sends, passes on receipts, and tells ports what has arrived. If the connection is lost (RailSender::check), its
  // messages go back to their ports.
  using OnReceipt = std::function<void(const Receipt&)>;
  void progress(uint64_t now, bool heard_elsewhere, const OnReceipt& on_receipt);
  // The connection is open, or may still open.
  bool alive() const { return sender_.connecting() || sender_.open(); }
  const RailSender& sender() const { return sender_; }
  void reconnect(uint64_t now) { sender_.reconnect(now); }
  // Replaces a connection that has ended while RailSender::owes_count().
  void check_idle(uint64_t now);
  // It is open, and has nothing to send.
  bool ready() const { return sender_.open() && !loaded_; }
  // A receipt can come before the backend's acknowledgement, and only a later sample ends the backlog.
  bool busy() const { return loaded_ || sender_.connecting() || in_flight_bytes() > 0 || sender_.meter().backlogged(); }
  // Takes a copy of message `sequence` of `port`; false if there is no memory.
  bool resend(RailSendPort& port, uint64_t sequence);
  // Asks for a receipt for `port`.
  void query(const RailSendPort& port);
  // Gives all messages that have not arrived back to their ports. Those in flight may still arrive.
  void give_back();
  uint64_t in_flight_bytes() const;
  void add_to(PathSample& sample) const;
  void add_waits(WaitSet& waits) const;
  void shut_down() { sender_.shut_down(); }

 private:
  struct InFlight {
    RailSendPort* port;
    uint64_t sequence;
    uint64_t end;  // the connection's bytes up to the end of this message
    size_t bytes;
  };
  void load(const Route& route, RailSendPort* port);
  bool send_once();
  void read_receipts(const OnReceipt& on_receipt);
  void sample(uint64_t now);
  void establish();
  void lose(const Status& why);

  const RailContext& context_;
  RailSender sender_;
  bool loaded_ = false;  // message_ is being sent
  MessageSlot message_;
  size_t sent_ = 0;               // bytes of message_
  RailSendPort* port_ = nullptr;  // of message_; null for a query
  std::deque<InFlight> in_flight_;
  uint64_t in_flight_bytes_ = 0;
  uint64_t confirmed_bytes_ = 0;  // by receipts, behind virtual NICs
  uint64_t sample_at_ns_ = 0;
  uint64_t read_at_ns_ = 0;
};

class SpareReceiver final : private MessageSink {
 public:
  // Gets each message and query. An error ends progress().
  using Deliver = std::function<Status(SpareReceiver&, MessageSlot)>;
  static constexpr size_t kBufferBytes = 256 << 10;

  SpareReceiver(const RailContext& context, int rail, int channel, std::unique_ptr<RecvConnection> connection,
                Deliver deliver);

  // Reads what has arrived. Not ok after a malformed message.
  Status progress();
  bool alive() const { return connection_ != nullptr; }
  // Its sender has connected again, so it ends once it has been read, even if its end never arrives.
  void supersede() { superseded_ = true; }
  bool superseded() const { return superseded_; }
  // False if there is no room for it now.
  bool send_receipt(const Receipt& receipt) { return alive() && connection_->send_receipt(receipt); }
  bool is(int rail, int channel) const { return rail == rail_ && channel == channel_; }
  void add_waits(WaitSet& waits) const;

 private:
  bool has_room() const override { return status_.ok(); }
  Payload begin_message(const MessageHeader& header) override;
  void end_message() override { status_ = deliver_(*this, std::move(message_)); }

  const int rail_;
  const int channel_;
  const size_t slot_bytes_;
  Throttle throttle_;
  std::unique_ptr<RecvConnection> connection_;  // null: it has ended
  Deliver deliver_;
  MessageSlot message_;
  Status status_;
  bool superseded_ = false;
};

}  // namespace theseus
