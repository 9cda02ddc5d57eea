#include "transport/tcp/send_connection.h"

#include <linux/sockios.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstddef>
#include <cstring>

namespace theseus {
namespace {

// With a smaller send buffer, TCP waits for delayed acknowledgements.
constexpr int kMinBufferSegments = 8;
constexpr uint8_t kClosed = 7;        // TCP_CLOSE, whose header clashes with linux/tcp.h
constexpr int kTcpRtoMaxOption = 44;  // TCP_RTO_MAX_MS
constexpr int kShortRtoMaxMs = 1000;  // as set_data_options() leaves it
constexpr int kUsualRtoMaxMs = 120'000;
constexpr int kUsualRetryMs = static_cast<int>(1000 * kTcpRetrySeconds);
constexpr uint32_t kPromptAnswerUs = 200'000;  // behind a longer queue, large packets may only be slow
// Both take about 6 s, which is longer than a connection that is replaced lives.
constexpr int kRetriesOfKeptConnection = 7;
constexpr int kRetriesWithBackoff = 5;
constexpr size_t kEthernetSegmentBytes = 1460;

// False if the kernel is too old to fill in the first `needed` bytes.
bool read_tcp_info(int fd, tcp_info* info, size_t needed) {
  socklen_t length = sizeof *info;
  return getsockopt(fd, IPPROTO_TCP, TCP_INFO, info, &length) == 0 && length >= needed;
}

// Whether the receiver has room for the next segment; false before Linux 5.4, whose headers lack tcpi_snd_wnd.
bool is_window_open(int fd, const tcp_info& info) {
  constexpr size_t kSendWindowWord = 57;
  std::array<uint32_t, kSendWindowWord + 1> words{};
  socklen_t length = sizeof words;
  getsockopt(fd, IPPROTO_TCP, TCP_INFO, words.data(), &length);
  return words.back() >= std::min(info.tcpi_notsent_bytes, info.tcpi_snd_mss);
}

// Whether the peer has answered the hello and `small_bytes` at once, but no full segment in so many retransmissions.
bool drops_large_packets(int fd, const tcp_info& info, int retransmissions, uint64_t small_bytes = 0) {
  int undelivered = 0;
  return info.tcpi_retransmits >= retransmissions && info.tcpi_bytes_acked > sizeof(Hello) &&
         info.tcpi_bytes_acked < small_bytes + info.tcpi_snd_mss && info.tcpi_rtt < kPromptAnswerUs &&
         ioctl(fd, SIOCOUTQ, &undelivered) == 0 && undelivered > kSafeSegmentBytes;
}

// The parts of one system call. Adjacent ranges, such as a header and the payload behind it, become one part.
class GatherList {
 public:
  GatherList(size_t skip, size_t limit) : skip_(skip), limit_(limit) {}

  void add(const void* data, size_t bytes) {
    const size_t skipped = std::min(skip_, bytes);
    skip_ -= skipped;
    bytes = std::min(bytes - skipped, limit_ - bytes_);
    if (bytes == 0) return;
    uint8_t* const from = static_cast<uint8_t*>(const_cast<void*>(data)) + skipped;
    if (count_ > 0 && static_cast<uint8_t*>(parts_[count_ - 1].iov_base) + parts_[count_ - 1].iov_len == from) {
      parts_[count_ - 1].iov_len += bytes;
    } else {
      parts_[count_++] = {from, bytes};
    }
    bytes_ += bytes;
  }
  size_t bytes() const { return bytes_; }

  ssize_t send_to(int fd) {
    if (count_ == 1) return send(fd, parts_[0].iov_base, parts_[0].iov_len, MSG_NOSIGNAL);
    msghdr all{};
    all.msg_iov = parts_;
    all.msg_iovlen = count_;
    return sendmsg(fd, &all, MSG_NOSIGNAL);
  }

 private:
  iovec parts_[2 * SendConnection::kMaxBatch];
  size_t count_ = 0;
  size_t skip_;
  size_t limit_;
  size_t bytes_ = 0;
};

}  // namespace

Result<bool> TcpSendConnection::establish() {
  Result<bool> done = connector_.advance();
  if (done.ok() && *done) {
    socket_ = connector_.take_socket();
    traffic_class_.join(socket_.fd());
    fit_retry_interval(false);
  }
  return done;
}

Result<Moved> TcpSendConnection::send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit) {
  GatherList list(offset, limit);
  for (const OutgoingMessage& message : messages) {
    list.add(message.header, sizeof(MessageHeader));
    list.add(message.payload.data, message.header->bytes);
  }
  const ssize_t sent = list.send_to(socket_.fd());
  if (!has_sent_large_ && sent > 0) {
    has_sent_large_ = static_cast<size_t>(sent) > kEthernetSegmentBytes;
    if (!has_sent_large_) small_bytes_ += static_cast<uint64_t>(sent);
  }
  if (sent >= 0) return Moved{static_cast<size_t>(sent), static_cast<size_t>(sent) == list.bytes()};
  if (errno == EINTR || errno == EAGAIN) return Moved{0, errno == EINTR};
  return failure(errno);
}

Result<std::optional<Receipt>> TcpSendConnection::next_receipt() {
  while (receipt_bytes_ < sizeof receipt_) {
    const ssize_t got =
        recv(socket_.fd(), reinterpret_cast<char*>(&receipt_) + receipt_bytes_, sizeof receipt_ - receipt_bytes_, 0);
    if (got > 0) {
      receipt_bytes_ += static_cast<size_t>(got);
    } else if (got == 0) {
      return failure(EPIPE);
    } else if (errno == EAGAIN) {
      return std::optional<Receipt>();
    } else if (errno != EINTR) {
      return failure(errno);
    }
  }
  receipt_bytes_ = 0;
  return std::optional(receipt_);
}

Status TcpSendConnection::failure(int error) const {
  const std::string what = "lost the connection while sending to " + route_.describe();
  return is_path_error(error) ? Status::remote(what + ": " + std::strerror(error)) : Status::from_errno(what, error);
}

// The kernel drops a closed socket, with its data, once its retries or window probes have reached the longest interval.
// Probes from before the close count too, and a process may end without shut_down().
void TcpSendConnection::fit_retry_interval(bool stalled) {
  const bool backs_off = stalled || is_shut_down_ || route_.like_plain_tcp;
  if (backs_off == backs_off_) return;
  backs_off_ = backs_off;
  const int longest_ms = backs_off ? kUsualRtoMaxMs : kShortRtoMaxMs;
  setsockopt(socket_.fd(), IPPROTO_TCP, kTcpRtoMaxOption, &longest_ms, sizeof longest_ms);
}

void TcpSendConnection::shut_down() {
  is_shut_down_ = true;
  fit_retry_interval(false);
  // Without a limit of its own, a closed socket is dropped with its data after an outage of about 50 s.
  if (route_.like_plain_tcp)
    setsockopt(socket_.fd(), IPPROTO_TCP, TCP_USER_TIMEOUT, &kUsualRetryMs, sizeof kUsualRetryMs);
  shutdown(socket_.fd(), SHUT_WR);
}

void TcpSendConnection::abort() {
  tcp_info info{};
  if (!traffic_class_.was_lowered() && read_tcp_info(socket_.fd(), &info, 0) &&
      drops_large_packets(socket_.fd(), info, 2)) {
    mtu_.on_black_hole(static_cast<int>(info.tcpi_pmtu));
  }
  const linger reset{.l_onoff = 1, .l_linger = 0};
  if (socket_.valid()) setsockopt(socket_.fd(), SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
}

void TcpSendConnection::wait_for_room(WaitSet& waits) const {
  socket_.valid() ? waits.writable(socket_.fd()) : connector_.wait_for_progress(waits);
}

std::optional<uint64_t> TcpSendConnection::undelivered_bytes() {
  int bytes = 0;
  if (ioctl(socket_.fd(), SIOCOUTQ, &bytes) != 0) return std::nullopt;
  if (bytes == 0) fit_retry_interval(false);
  if (mtu_.is_on_trial()) {
    tcp_info info{};
    if (read_tcp_info(socket_.fd(), &info, 0) && info.tcpi_bytes_acked > sizeof(Hello) + info.tcpi_snd_mss)
      mtu_.on_delivery();
  }
  return static_cast<uint64_t>(std::max(bytes, 0));
}

// The kernel's own count of time limited by the receive window does not serve: behind a long queue it grows even while
// the receiver takes all there is.
bool TcpSendConnection::stalled_by_receiver() {
  tcp_info info{};
  if (!read_tcp_info(socket_.fd(), &info, offsetof(tcp_info, tcpi_notsent_bytes) + sizeof info.tcpi_notsent_bytes)) {
    return false;
  }
  // Unanswered window probes mean that the network is at fault, not the receiver. A reset leaves bytes unsent too,
  // and so does a packet filter or a queue of this host that drops them.
  const bool stalled = info.tcpi_unacked == 0 && info.tcpi_notsent_bytes > 0 && info.tcpi_probes <= 1 &&
                       info.tcpi_state != kClosed && !is_window_open(socket_.fd(), info);
  fit_retry_interval(stalled);
  return stalled;
}

Status TcpSendConnection::status() {
  // SO_ERROR alone would also report ICMP errors that TCP is about to overcome.
  pollfd entry{socket_.fd(), 0, 0};
  if (poll(&entry, 1, 0) <= 0 || (entry.revents & POLLHUP) == 0) return {};
  const int error = socket_.connect_error();
  return failure(error == 0 ? ECONNRESET : error);
}

bool TcpSendConnection::has_ended() {
  pollfd entry{socket_.fd(), POLLRDHUP, 0};
  return poll(&entry, 1, 0) > 0 && (entry.revents & (POLLRDHUP | POLLHUP)) != 0;
}

double TcpSendConnection::silent_seconds() {
  tcp_info info{};
  if (!read_tcp_info(socket_.fd(), &info, offsetof(tcp_info, tcpi_pmtu))) return 0;
  const int retries = info.tcpi_rto > 2'000U * kShortRtoMaxMs ? kRetriesWithBackoff : kRetriesOfKeptConnection;
  if (!traffic_class_.was_lowered() &&
      drops_large_packets(socket_.fd(), info, retries, has_sent_large_ ? small_bytes_ : 0))
    mtu_.warn_of_black_hole(static_cast<int>(info.tcpi_pmtu));
  // Probes take the place of retransmissions while the receiver has no room, or the own link is down.
  const bool unanswered = (info.tcpi_unacked > 0 && info.tcpi_retransmits > 0) || info.tcpi_probes > 1;
  return unanswered ? info.tcpi_last_ack_recv / 1e3 : 0;
}

double TcpSendConnection::delivery_rate() {
  tcp_info info{};
  if (!read_tcp_info(socket_.fd(), &info, offsetof(tcp_info, tcpi_delivery_rate) + sizeof info.tcpi_delivery_rate)) {
    return 0;
  }
  return static_cast<double>(info.tcpi_delivery_rate);
}

void TcpSendConnection::limit_undelivered(size_t bytes) {
  int segment = 0;
  socklen_t length = sizeof segment;
  getsockopt(socket_.fd(), IPPROTO_TCP, TCP_MAXSEG, &segment, &length);
  socket_.set_send_buffer(std::max(static_cast<int>(bytes), kMinBufferSegments * segment));
}

void TcpSendConnection::limit_unsent(size_t bytes) {
  const auto limit = static_cast<int>(bytes);
  setsockopt(socket_.fd(), IPPROTO_TCP, TCP_NOTSENT_LOWAT, &limit, sizeof limit);
}

}  // namespace theseus
