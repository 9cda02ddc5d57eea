// The receiving end of a connection from another host: a backend's connection that fills a ReorderBuffer.
//
// When its sender has connected again, the port first reads all that the earlier connection has delivered. It does not
// time out: the sender does, and the control plane reports a sender that has ended.
#pragma once

#include <memory>

#include "transport/multirail/background.h"
#include "transport/multirail/context.h"
#include "transport/multirail/reorder_buffer.h"
#include "transport/port.h"

namespace theseus {

class RailRecvPort final : public RecvPort {
 public:
  // `owner`: what the port is part of. `failover`: its messages may also come over other rails.
  RailRecvPort(const RailContext& context, Route route, BackgroundProgress& owner, bool failover);

  const Message* peek() override;
  Status fetch(void* dst, size_t offset, size_t bytes) override;
  void release() override {
    owner_.reclaim();
    buffer_.pop();
  }
  void post_buffer(void* data, size_t bytes) override;
  RequestSignature peer_signature() override;
  Status progress() override;

  // For the background thread: reads what has come, unless that could write to a buffer of the user's.
  void read_unattended() {
    if (buffer_.posted() == buffer_.released()) advance();
  }

  const Route& route() const { return route_; }
  const Status& status() const { return buffer_.status().ok() ? status_ : buffer_.status(); }
  uint64_t bytes_read() const { return bytes_read_; }
  bool connected() const { return connection_ != nullptr; }
  bool open() const { return connected() && (connection_->end() == nullptr || successor_ != nullptr); }
  void add_waits(WaitSet& waits) const;
  // As RecvConnection::acknowledge().
  void acknowledge() {
    if (connected()) connection_->acknowledge();
  }
  // Whether its user has taken a message just now, and so is about to read the connection itself.
  bool in_use(uint64_t now);
  // The posted buffers are the caller's again.
  void shut_down();

  // --- For ParallelRails.

  // Whether peek() has found nothing, and has not read the connection because it expects a long message.
  bool deferred() const { return deferred_; }
  // Returns whether peek() may find more than before.
  bool receive_deferred();

  // --- For failover.

  // A message that came over a spare connection. InternalError if it cannot belong to this port.
  Status insert(MessageSlot message);
  Receipt receipt() const;
  // Whether messages may still come over another rail. If not, the end of the own connection is a failure, unless
  // it has broken and can be replaced.
  void set_other_rail(bool available);

 private:
  std::unique_ptr<RecvConnection> accept();
  void advance();
  bool receive_some();
  void follow_reconnections();
  void offer_buffers();
  void on_end(const Status& reason);
  bool readable() const;

  const RailContext& context_;
  BackgroundProgress& owner_;
  const Route route_;
  Throttle throttle_;
  ReorderBuffer buffer_;
  std::unique_ptr<RecvConnection> connection_;
  std::unique_ptr<RecvConnection> successor_;
  uint64_t arrivals_seen_ = 0;
  uint64_t bytes_read_ = 0;
  uint64_t read_before_ = 0;    // from earlier connections
  uint64_t offered_ = 0;        // offer_buffers() has dealt with the messages below
  uint64_t offer_from_ns_ = 0;  // until then, offers are empty
  uint64_t released_seen_ = 0;  // by in_use()
  uint64_t in_use_until_ns_ = 0;
  bool other_rail_ = false;
  bool deferred_ = false;
  Status status_;
  Status lost_;  // how the own connection broke
  Message message_;
};

}  // namespace theseus
