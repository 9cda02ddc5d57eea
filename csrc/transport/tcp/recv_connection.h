// The receiving end of a TCP connection: cuts the byte stream into messages, and sends receipts back.
//
// One system call fills the current payload in place and reads ahead into a staging area, which takes the next headers
// and small messages whole.
#pragma once

#include <memory>
#include <optional>
#include <vector>

#include "bootstrap/socket.h"
#include "transport/backend.h"
#include "transport/tcp/acknowledgements.h"
#include "transport/tcp/traffic_class.h"

namespace theseus {

// How far a connection has been read, counted like Route::delivered but modulo 2^32.
struct ReadPosition {
  uint32_t bytes = 0;
  bool is_final = false;
};

class TcpRecvConnection final : public RecvConnection {
 public:
  TcpRecvConnection(Socket socket, std::shared_ptr<ReadPosition> position);
  ~TcpRecvConnection() override { position_->is_final = true; }

  Moved receive(MessageSink& sink, size_t limit) override;
  bool inside_message() const override { return missing_ > 0; }
  void discard_message() override { destination_ = nullptr; }
  const Status* end() const override { return end_.has_value() ? &*end_ : nullptr; }
  bool send_receipt(const Receipt& receipt) override;
  void acknowledge() override;
  void wait_for_data(WaitSet& waits) const override { waits.readable(socket_.fd()); }
  void set_mark(Mark mark) override { traffic_class_.set(mark); }

 private:
  bool may_continue(const MessageSink& sink) const { return inside_message() || sink.has_room(); }
  Moved read(MessageSink& sink, size_t limit);
  void parse_staged(MessageSink& sink);
  void advance_payload(MessageSink& sink, size_t bytes);
  void set_end(int error);
  void write_receipt();

  Socket socket_;
  const std::shared_ptr<ReadPosition> position_;
  TrafficClass traffic_class_;
  Acknowledgements acknowledgements_;
  bool sink_full_ = false;  // at the last receive()
  std::optional<Status> end_;
  uint8_t* destination_ = nullptr;  // of the next byte of the current payload; null: it is discarded
  size_t missing_ = 0;              // bytes of the current payload
  bool long_message_ = false;
  std::vector<uint8_t> staging_;
  size_t staged_from_ = 0;
  size_t staged_to_ = 0;
  Receipt receipt_;
  size_t receipt_unsent_ = 0;  // the last bytes of receipt_
};

}  // namespace theseus
