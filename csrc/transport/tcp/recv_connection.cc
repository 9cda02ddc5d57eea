#include "transport/tcp/recv_connection.h"

#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <cerrno>
#include <cstring>

namespace theseus {
namespace {

constexpr size_t kStagingBytes = 8 << 10;

}  // namespace

TcpRecvConnection::TcpRecvConnection(Socket socket, std::shared_ptr<ReadPosition> position)
    : socket_(std::move(socket)),
      position_(std::move(position)),
      acknowledgements_(socket_.fd()),
      staging_(kStagingBytes) {
  traffic_class_.join(socket_.fd());
}

Moved TcpRecvConnection::receive(MessageSink& sink, size_t limit) {
  if (receipt_unsent_ > 0) [[unlikely]]
    write_receipt();
  if (staged_from_ != staged_to_) parse_staged(sink);
  sink_full_ = !may_continue(sink);
  if (limit == 0 || end_.has_value() || sink_full_) return {};
  return read(sink, limit);
}

// Without the acknowledgement of unread data, the sender could not tell this receiver from a path that stands still.
void TcpRecvConnection::acknowledge() {
  if (!end_.has_value() && (sink_full_ || acknowledgements_.held())) acknowledgements_.send();
}

Moved TcpRecvConnection::read(MessageSink& sink, size_t limit) {
  iovec parts[2];
  int count = 0;
  const size_t direct = destination_ == nullptr ? 0 : std::min(missing_, limit);
  // A long message is mostly followed by another, whose payload should not pass through the staging area.
  const size_t wanted = direct > 0 && long_message_ ? sizeof(MessageHeader) : staging_.size();
  const size_t ahead = std::min({wanted, staging_.size() - staged_to_, limit - direct});
  if (direct > 0) parts[count++] = {destination_, direct};
  if (direct < limit) parts[count++] = {staging_.data() + staged_to_, ahead};
  const ssize_t got =
      count == 1 ? recv(socket_.fd(), parts[0].iov_base, parts[0].iov_len, 0) : readv(socket_.fd(), parts, count);
  if (got < 0 && (errno == EINTR || errno == EAGAIN)) return {0, errno == EINTR};
  if (got <= 0) {
    set_end(got == 0 ? 0 : errno);
    return {};
  }
  const auto bytes = static_cast<size_t>(got);
  position_->bytes += static_cast<uint32_t>(bytes);
  const size_t in_place = std::min(bytes, direct);
  staged_to_ += bytes - in_place;
  if (in_place > 0) advance_payload(sink, in_place);
  parse_staged(sink);
  acknowledgements_.on_read(long_message_);
  return {bytes, bytes == direct + ahead};
}

void TcpRecvConnection::parse_staged(MessageSink& sink) {
  while (staged_from_ != staged_to_ && may_continue(sink)) {
    if (!inside_message()) {
      MessageHeader header;
      if (staged_to_ - staged_from_ < sizeof header) break;
      std::memcpy(static_cast<void*>(&header), staging_.data() + staged_from_, sizeof header);
      staged_from_ += sizeof header;
      destination_ = sink.begin_message(header).data;
      missing_ = header.bytes;
      long_message_ = header.bytes > kStagingBytes;
    }
    const size_t bytes = std::min(missing_, staged_to_ - staged_from_);
    if (destination_ != nullptr) std::memcpy(destination_, staging_.data() + staged_from_, bytes);
    staged_from_ += bytes;
    advance_payload(sink, bytes);
  }
  if (staged_from_ == staged_to_) {
    staged_from_ = staged_to_ = 0;
  } else if (staged_from_ > 0 && sink.has_room()) {  // only a part of a header is left
    std::memmove(staging_.data(), staging_.data() + staged_from_, staged_to_ - staged_from_);
    staged_to_ -= staged_from_;
    staged_from_ = 0;
  }
}

void TcpRecvConnection::advance_payload(MessageSink& sink, size_t bytes) {
  missing_ -= bytes;
  if (destination_ == nullptr) return;
  destination_ += bytes;
  if (missing_ > 0) return;
  destination_ = nullptr;
  sink.end_message();
}

void TcpRecvConnection::set_end(int error) {
  if (error != 0) {
    end_ = Status::remote(std::strerror(error));
  } else if (inside_message() || staged_from_ != staged_to_) {
    end_ = Status::remote("it closed in the middle of a message");
  } else {
    end_ = Status();
  }
  destination_ = nullptr;
  missing_ = 0;
}

bool TcpRecvConnection::send_receipt(const Receipt& receipt) {
  const bool accepted = receipt_unsent_ == 0;
  if (accepted) {
    receipt_ = receipt;
    receipt_unsent_ = sizeof receipt_;
  }
  write_receipt();
  return accepted;
}

void TcpRecvConnection::write_receipt() {
  const char* const rest = reinterpret_cast<const char*>(&receipt_) + sizeof receipt_ - receipt_unsent_;
  const ssize_t sent = send(socket_.fd(), rest, receipt_unsent_, MSG_NOSIGNAL);
  if (sent > 0) receipt_unsent_ -= static_cast<size_t>(sent);
}

}  // namespace theseus
