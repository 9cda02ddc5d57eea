#include "net_plugin/receiver.h"

#include <algorithm>
#include <cstring>

namespace theseus::nccl_net {
namespace {

Status malformed_piece() { return Status::internal("a malformed message has come; run one release on all ranks"); }

}  // namespace

Status Receiver::advance() {
  if (completed_ == posted_) return {};
  while (static_cast<int>(ports_.size()) < rails_) {
    const Result<RecvPort*> port = network_->recv_port(kSender, static_cast<int>(ports_.size()), 0);
    if (!port.ok()) return port.status();
    ports_.push_back(*port);
  }
  const Status status = network_->progress();
  bool over = control_->other_has_left();
  for (RecvPort* port : ports_) {
    const Result<bool> ahead = drain(*port);
    if (!ahead.ok()) return ahead.status();
    over = over && (*ahead || network_->exhausted(*port));
  }
  if (completed_ == posted_) return network_->flush(Deadline::never());  // sends the receipts, and does not wait
  return over ? Status::remote("the sender has closed it or has ended, before a message was received") : status;
}

// True if the port has gone on to a message whose receive is not posted.
Result<bool> Receiver::drain(RecvPort& port) {
  while (const Message* const piece = port.peek()) {
    PieceHeader header;
    if (piece->bytes < sizeof header) return malformed_piece();
    std::memcpy(&header, piece->data, sizeof header);
    if (header.message >= posted_) return true;
    THESEUS_TRY(place(header, static_cast<const uint8_t*>(piece->data) + sizeof header, piece->bytes - sizeof header));
    port.release();
  }
  return false;
}

Status Receiver::place(const PieceHeader& header, const uint8_t* data, size_t bytes) {
  const auto found = requests_.find(header.message);
  if (found == requests_.end() || found->second.done || header.offset + bytes > header.message_bytes) {
    return malformed_piece();
  }
  Request& request = found->second;
  if (header.message_bytes > request.bytes) {
    return Status::usage("a message of " + std::to_string(header.message_bytes) +
                         " bytes does not fit its receive of " + std::to_string(request.bytes) +
                         " bytes; check that all ranks make the same calls, with the same NCCL_PROTO and NCCL_ALGO");
  }
  std::copy_n(data, bytes, request.data + header.offset);
  request.moved += bytes;
  if (request.moved < header.message_bytes) return {};
  request.bytes = header.message_bytes;
  request.done = true;
  ++completed_;
  return {};
}

}  // namespace theseus::nccl_net
