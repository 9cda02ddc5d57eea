#include "bootstrap/frames.h"

#include <sys/epoll.h>
#include <sys/socket.h>

#include <cerrno>
#include <cstring>
#include <utility>

namespace theseus {

Status send_frame(const Socket& socket, uint32_t type, std::string_view payload, const Deadline& deadline) {
  const std::string bytes = encode_frame(type, payload);
  return socket.send_all(bytes.data(), bytes.size(), deadline);
}

// Reads no byte beyond the frame, as the socket may be handed on.
Result<Frame> recv_frame(const Socket& socket, size_t max_bytes, const Deadline& deadline) {
  FrameDecoder decoder(max_bytes);
  for (;;) {
    if (std::optional<Frame> frame = decoder.next()) return std::move(*frame);
    if (decoder.oversized()) return Status::remote("the peer sent a message that is too long");
    std::string bytes(decoder.missing(), '\0');
    THESEUS_TRY(socket.recv_all(bytes.data(), bytes.size(), deadline));
    decoder.feed(bytes.data(), bytes.size());
  }
}

FrameConnection::FrameConnection(EventLoop& loop, Socket socket, size_t max_bytes, size_t max_queued,
                                 Callbacks callbacks)
    : loop_(loop),
      socket_(std::move(socket)),
      peer_(socket_.remote_address().to_string()),
      max_queued_(max_queued),
      callbacks_(std::make_shared<Callbacks>(std::move(callbacks))),
      inbound_(max_bytes) {}

std::shared_ptr<FrameConnection> FrameConnection::open(EventLoop& loop, Socket socket, size_t max_bytes,
                                                       size_t max_queued, Callbacks callbacks) {
  std::shared_ptr<FrameConnection> connection(
      new FrameConnection(loop, std::move(socket), max_bytes, max_queued, std::move(callbacks)));
  // The loop keeps the connection until it is closed.
  loop.watch(connection->socket_.fd(), EPOLLIN, [connection](uint32_t events) { connection->ready(events); });
  return connection;
}

void FrameConnection::ready(uint32_t events) {
  const auto self = shared_from_this();
  if ((events & EPOLLOUT) != 0) flush();
  if ((events & (EPOLLIN | EPOLLHUP | EPOLLERR)) != 0) read_some();
}

// One read per event, so that one talkative peer does not keep the others waiting.
void FrameConnection::read_some() {
  char buffer[32768];
  const ssize_t got = recv(socket_.fd(), buffer, sizeof buffer, 0);
  if (got < 0 && (errno == EAGAIN || errno == EINTR)) return;
  ended_by_peer_ = got <= 0;
  if (got < 0) was_reset_ = true;
  if (ended_by_peer_) return fail(got == 0 ? "it closed the connection" : std::strerror(errno));
  if (callbacks_->on_bytes) callbacks_->on_bytes();
  inbound_.feed(buffer, static_cast<size_t>(got));
  deliver();
}

void FrameConnection::deliver() {
  while (std::optional<Frame> frame = inbound_.next()) {
    // A callback may close this connection, which drops the callbacks.
    const auto callbacks = callbacks_;
    if (callbacks == nullptr) return;
    callbacks->on_frame(std::move(*frame));
  }
  if (callbacks_ != nullptr && inbound_.oversized()) fail("it sent a message that is too long");
}

void FrameConnection::send(uint32_t type, std::string_view payload) {
  if (!is_open()) return;
  const bool was_idle = outbound_.empty();
  if (outbound_.size() - sent_ + payload.size() > max_queued_) return fail("it does not read what it is sent");
  outbound_ += encode_frame(type, payload);
  if (was_idle) flush();
}

void FrameConnection::flush() {
  while (sent_ < outbound_.size()) {
    const ssize_t sent = ::send(socket_.fd(), outbound_.data() + sent_, outbound_.size() - sent_, MSG_NOSIGNAL);
    if (sent >= 0) {
      sent_ += static_cast<size_t>(sent);
    } else if (errno == EAGAIN) {
      // The backlog of a busy connection may never end.
      if (sent_ > outbound_.size() / 2) outbound_.erase(0, std::exchange(sent_, 0));
      return wait_to_write(true);
    } else if (errno != EINTR) {
      // The peer's last frames (a goodbye, a failure) may still be unread; the read will find the end. It will
      // not get the error, which a socket reports once. EPIPE follows that report, or a clean end.
      if (errno != EPIPE) was_reset_ = true;
      outbound_.clear();
      sent_ = 0;
      return wait_to_write(false);
    }
  }
  outbound_.clear();
  outbound_.shrink_to_fit();
  sent_ = 0;
  wait_to_write(false);
}

void FrameConnection::wait_to_write(bool wanted) {
  if (wanted == waits_to_write_) return;
  waits_to_write_ = wanted;
  loop_.change(socket_.fd(), wanted ? EPOLLIN | EPOLLOUT : EPOLLIN);
}

void FrameConnection::close() {
  callbacks_ = nullptr;
  if (!is_open()) return;
  const auto self = shared_from_this();
  loop_.unwatch(socket_.fd());
  socket_.close();
}

void FrameConnection::reset() {
  callbacks_ = nullptr;
  if (!is_open()) return;
  const auto self = shared_from_this();
  loop_.unwatch(socket_.fd());
  socket_.reset();
}

void FrameConnection::fail(const std::string& why) {
  const auto callbacks = callbacks_;
  close();
  if (callbacks != nullptr) callbacks->on_close(why);
}

}  // namespace theseus
