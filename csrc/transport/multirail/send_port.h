// The sending end of a connection to another host: feeds a SendWindow to a RailSender whenever it is this
// communicator's turn on the rail.
//
// The window guarantees that slots() messages fit before the receiver takes any.
#pragma once

#include <cstdint>

#include "transport/multirail/background.h"
#include "transport/multirail/send_window.h"
#include "transport/multirail/sender.h"
#include "transport/port.h"
#include "transport/rail/egress.h"
#include "transport/rail/path_meter.h"

namespace theseus {

// The backend's buffer: enough to keep both ends busy, but little for a slow rail, where the last piece would be stuck.
inline constexpr size_t kMinSendBuffer = 64 << 10;
inline constexpr size_t kMaxSendBuffer = 512 << 10;
// A message that fills the buffer could only be sent in pieces, each waiting for the acknowledgement of another.
constexpr size_t max_send_buffer(size_t longest_message) {
  return longest_message < kMaxSendBuffer ? kMaxSendBuffer : 2 * kMaxSendBuffer;
}

class RailSendPort final : public SendPort {
 public:
  // Begins to connect. `owner`: what the port is part of. `failover`: other rails may resend its messages.
  RailSendPort(const RailContext& context, Route route, BackgroundProgress& owner, EgressTurn& turn, bool failover,
               size_t max_buffer);

  size_t slot_bytes() const override { return context_.slot_bytes; }
  int slots() const override { return context_.slots; }
  void set_tag(const SignatureTag& tag) override {
    tag_ = &tag;
    request_load_ = 1;
  }
  void set_load(float load) override { request_load_ = load; }
  void* acquire(size_t bytes) override;
  void commit(size_t bytes) override;
  bool can_reference(const void* /*data*/, size_t /*bytes*/, size_t /*total*/) const override { return false; }
  bool post_reference(const void* data, size_t bytes) override;
  bool recall(uint64_t ticket, Recall when) override;
  uint64_t posted() const override { return window_.posted(); }
  uint64_t released() override;
  Status progress() override;

  // --- For the thread that holds the MultiRail already: its user, or the background thread.

  // Sends what it can; returns whether that was anything.
  bool advance();
  // Whether it leaves its messages to ParallelRails.
  bool deferred() const {
    return context_.threaded && sender_.open() && window_.waiting_bytes() >= context_.smallest_deferred();
  }
  const Route& route() const { return sender_.route(); }
  const Status& status() const { return status_; }
  const SendWindow& window() const { return window_; }
  const FlowMeter& meter() const { return sender_.meter(); }
  // Asks the backend what has been delivered.
  void sample(uint64_t now);
  void sample_if_due(uint64_t now) {
    if (now >= sample_at_ns_ && unsettled()) sample(now);
  }
  // Until the port next sends.
  void mark_undelivered(Mark mark) {
    if (sender_.open() && meter().acknowledged() < meter().handed()) sender_.connection().set_mark(mark);
  }
  // Closes a connection that has broken or is silent, and begins to replace it.
  void check_connection(uint64_t now, bool heard_elsewhere);
  // The same for a connection that has ended with nothing undelivered (RailSender::check_idle).
  void check_idle(uint64_t now);
  // For how long, as of the last check, messages have waited for the network and none has been acknowledged.
  uint64_t waiting_ns(uint64_t now) const { return waiting_since_ns_ == 0 ? 0 : now - waiting_since_ns_; }
  const RailSender& sender() const { return sender_; }
  // Whether a message has yet to be handed over to the backend, on any rail.
  bool pending() const { return window_.handed_over() != posted(); }
  // Under RailContext::awaits_delivery: whether a message has yet to arrive. It asks the backend, and add_waits() then
  // adds the delivery.
  bool awaits_delivery();
  // Whether a message waits for the rail, rather than for the receiver.
  bool waits_for_rail(uint64_t now) const;
  // Whether advance() has work, now or later.
  bool busy() const { return window_.sendable() || sender_.connecting(); }
  // Whether the port needs attention even if no request waits for it. A message that another rail has delivered may
  // still be on trial here, or in a connection that needs to be replaced.
  bool unsettled() const {
    return window_.acknowledged() != posted() || window_.has_tail() || meter().backlogged() ||
           (context_.reconnects && meter().acknowledged() != meter().handed());
  }
  void add_waits(WaitSet& waits) const;
  // The host memory that it has borrowed is the caller's again.
  void shut_down();

  // --- For failover.

  // As set_load() gave it for the newest message.
  float load() const { return load_; }
  FlowCounters& flow() { return sender_.meter().flow(); }
  // The connection broke, and no other has opened yet.
  bool lost() const { return !lost_.ok(); }
  // The same, unless it ended while idle and nothing has waited for it since. That says nothing about its rail.
  bool lost_in_use() const { return lost() && posted() != idle_at_; }
  // Nothing else can carry its messages: the port fails.
  void give_up() { fail(lost_); }
  void fail(const Status& why) {
    if (status_.ok()) status_ = why;
  }
  // Whether bytes are in flight on the own connection, or should be.
  bool in_flight() const;
  void add_to(PathSample& sample) const;
  // Limits the backend to a few milliseconds at `rate` (bytes per second), so that little is stuck in a slow rail, but
  // leaves it enough to keep a NIC busy at `steady_rate`.
  void fit_buffer(double rate, double steady_rate);
  void pause(bool paused, int allowance = 0) { window_.pause(paused, allowance); }
  std::optional<uint64_t> next_to_resend(SendWindow::Resend which) const {
    return window_.next_to_resend(lost() ? SendWindow::Resend::All : which);
  }
  // Applies one of the window's transitions for a message on a spare connection.
  void update(void (SendWindow::*transition)(uint64_t), uint64_t sequence);
  void on_receipt(const Receipt& receipt);

 private:
  bool retains() const { return failover_ || context_.reconnects; }
  bool by_receipt() const { return failover_ && context_.paced(); }
  MessageSlot* next_slot(size_t bytes);
  bool worth_sampling() const;
  bool waits_for_network() const;
  void connect_some();
  void send_some();
  bool send_chunk();
  bool send_once(size_t limit);
  void fit_chunk(uint64_t now);
  void detach_if_requested();
  void append(size_t bytes);
  void await_delivery(uint64_t ticket);
  void fail_for_memory();
  void lose(const Status& reason, bool fatal);

  const RailContext& context_;
  BackgroundProgress& owner_;
  EgressTurn& turn_;
  const bool failover_;
  const size_t max_buffer_;
  SendWindow window_;
  RailSender sender_;
  const SignatureTag* tag_ = nullptr;
  float request_load_ = 1;  // may be set while the background thread reads load_
  float load_ = 1;
  Status status_;
  Status lost_;
  uint64_t idle_at_ = UINT64_MAX;  // posted() when a connection last ended while idle
  bool is_delivery_awaited_ = false;
  uint64_t retry_at_ns_ = 0;  // while the window is full: when to sample again
  uint64_t sample_at_ns_ = 0;
  uint64_t waiting_since_ns_ = 0;  // for the message `awaited_` to be acknowledged; 0: none waits
  uint64_t awaited_ = 0;
  uint64_t checked_at_ns_ = 0;
  size_t buffer_bytes_ = 0;  // as fit_buffer() last set it
  // Only while communicators take turns on the rail.
  size_t chunk_bytes_ = 0;  // sent in one turn
  uint64_t fit_chunk_at_ns_ = 0;
  uint64_t full_since_ns_ = 0;  // since when the backend has taken nothing; 0: it takes
  // Stalls by the receiver.
  bool stalled_ = false;  // at the last check
  uint64_t stall_checked_ns_ = 0;
  uint64_t stalled_ns_ = 0;  // in total
};

}  // namespace theseus
