#include "net_plugin/tcp/receiver.h"

#include <algorithm>
#include <atomic>
#include <cstring>

#include "net_plugin/shares.h"

namespace theseus::nccl_net {
namespace {

// Under LL and LL128 a GPU polls the buffer for flags at the end of each word or line, so those are stored last.
void copy_lines(uint8_t* to, const uint8_t* from, size_t bytes) {
  constexpr size_t kBeforeFlag = kLineBytes - sizeof(uint64_t);
  for (; bytes >= kLineBytes; to += kLineBytes, from += kLineBytes, bytes -= kLineBytes) {
    std::memcpy(to, from, kBeforeFlag);
    std::atomic_thread_fence(std::memory_order_release);
    std::memcpy(to + kBeforeFlag, from + kBeforeFlag, sizeof(uint64_t));
  }
  std::copy_n(from, bytes, to);
}

}  // namespace

Status TcpReceiver::advance() {
  if (completed_ == posted_) return {};
  while (ports_.size() < rails_.size()) {
    const Result<RecvPort*> port = network_->recv_port(kSender, rails_[ports_.size()], 0);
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
  return over ? sender_has_left() : status;
}

// True if the port has gone on to a message whose receive is not posted.
Result<bool> TcpReceiver::drain(RecvPort& port) {
  while (const Message* const piece = port.peek()) {
    PieceHeader header;
    if (piece->bytes < sizeof header) return malformed();
    std::memcpy(&header, piece->data, sizeof header);
    if (header.message >= posted_) return true;
    THESEUS_TRY(place(header, static_cast<const uint8_t*>(piece->data) + sizeof header, piece->bytes - sizeof header));
    port.release();
  }
  return false;
}

Status TcpReceiver::place(const PieceHeader& header, const uint8_t* data, size_t bytes) {
  const auto found = requests_.find(header.message);
  if (found == requests_.end() || found->second.done || header.offset + bytes > header.message_bytes) {
    return malformed();
  }
  Transfer& request = found->second;
  if (header.message_bytes > request.bytes) return does_not_fit(header.message_bytes, request.bytes);
  copy_lines(request.data + header.offset, data, bytes);
  request.moved += bytes;
  if (request.moved < header.message_bytes) return {};
  request.bytes = header.message_bytes;
  request.done = true;
  ++completed_;
  return {};
}

}  // namespace theseus::nccl_net
