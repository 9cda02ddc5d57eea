#include "transport/connector.h"

#include <linux/tcp.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstring>

#include "base/clock.h"
#include "base/env.h"
#include "base/os/dscp.h"

namespace theseus {
namespace {

constexpr uint64_t kMinConnectBackoffNs = 10'000'000;
constexpr uint64_t kMaxConnectBackoffNs = 500'000'000;
// The kernel doubles the time between its own attempts, and would miss the end of an outage by as long as that lasted.
constexpr uint64_t kAttemptNs = 1'000'000'000;
// A plain socket also connects behind queues of seconds.
constexpr uint64_t kPlainAttemptNs = 4'000'000'000;

void set_option(int fd, int level, int option, int value) { setsockopt(fd, level, option, &value, sizeof value); }

// An empty name chooses cubic, else reno, else the system's: bbr denies slow rails their share. A name that the kernel
// lacks or forbids changes nothing.
void choose_congestion_control(int fd, const std::string& name) {
  const auto choose = [fd](const std::string& one) {
    return setsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, one.data(), static_cast<socklen_t>(one.size())) == 0;
  };
  (void)(name.empty() ? choose("cubic") || choose("reno") : choose(name));
}

}  // namespace

bool is_path_error(int error) {
  return error == ECONNREFUSED || error == ECONNRESET || error == ECONNABORTED || error == EHOSTUNREACH ||
         error == ENETUNREACH || error == ENETDOWN || error == ETIMEDOUT || error == EPIPE;
}

TcpConnector::TcpConnector(const Route& route, const Address& local, const Address& remote, const Hello& hello,
                           double timeout_seconds, int buffer_bytes)
    : route_(route),
      local_(local),
      remote_(remote),
      hello_(hello),
      buffer_bytes_(buffer_bytes),
      give_up_ns_(now_ns() + static_cast<uint64_t>(timeout_seconds * 1e9)),
      backoff_ns_(kMinConnectBackoffNs) {}

void TcpConnector::wait_for_progress(WaitSet& waits) const {
  if (socket_.valid()) waits.writable(socket_.fd());
  if (!socket_.valid() || !connected_) waits.until(retry_at_ns_);
}

Result<bool> TcpConnector::advance() {
  if (!socket_.valid()) {
    if (retry_at_ns_ > now_ns()) return false;
    THESEUS_TRY(begin());
    if (!socket_.valid()) return false;
  }
  if (!connected_) {
    pollfd entry{socket_.fd(), POLLOUT, 0};
    if (poll(&entry, 1, 0) <= 0) {
      // Where packets are dropped, no error ever comes.
      if (now_ns() < retry_at_ns_) return false;
      backoff_ns_ = kMinConnectBackoffNs;  // the attempt has waited itself
      THESEUS_TRY(retry(ETIMEDOUT));
      return false;
    }
    if (const int error = socket_.connect_error(); error != 0) {
      THESEUS_TRY(retry(error));
      return false;
    }
    connected_ = true;
  }
  THESEUS_TRY(send_hello());
  return socket_.valid() && hello_sent_ == sizeof hello_;
}

Status TcpConnector::begin() {
  const int descriptor = socket(remote_.family(), SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
  if (descriptor < 0) return descriptor_error("cannot make a socket to " + route_.describe(), errno);
  socket_ = Socket(Fd(descriptor));
  connected_ = false;
  hello_sent_ = 0;
  retry_at_ns_ = std::min(now_ns() + (route_.like_plain_tcp ? kPlainAttemptNs : kAttemptNs), give_up_ns_);
  set_control_dscp(descriptor);
  set_option(descriptor, IPPROTO_TCP, TCP_NODELAY, 1);
  if (segment_bytes_ > 0) set_option(descriptor, IPPROTO_TCP, TCP_MAXSEG, segment_bytes_);
  socket_.set_data_options(buffer_bytes_);
  // That limit would also end a connection whose receiver is stopped.
  if (route_.like_plain_tcp) set_option(descriptor, IPPROTO_TCP, TCP_USER_TIMEOUT, 0);
  choose_congestion_control(descriptor, settings::tcp_congestion());
  sockaddr_storage address;
  if (local_.valid()) {
    // The kernel then picks the port together with the destination, so that ports do not run out.
    set_option(descriptor, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1);
    const socklen_t length = local_.to_sockaddr(&address);
    if (bind(descriptor, reinterpret_cast<sockaddr*>(&address), length) != 0) {
      return Status::from_errno("cannot send from the address of rail " + std::to_string(route_.rail) + ", " +
                                    local_.ip_string() + " (see THESEUS_NICS)",
                                errno);
    }
  }
  const socklen_t length = remote_.to_sockaddr(&address);
  if (::connect(descriptor, reinterpret_cast<sockaddr*>(&address), length) == 0) {
    connected_ = true;
  } else if (errno != EINPROGRESS && errno != EINTR) {
    return retry(errno);
  }
  return {};
}

Status TcpConnector::retry(int error) {
  socket_.close();
  const std::string what = "cannot reach " + route_.describe();
  if (!is_path_error(error) && error != EAGAIN) return Status::from_errno(what, error);
  const uint64_t now = now_ns();
  if (now >= give_up_ns_) {
    return Status::remote(what + ": " + std::strerror(error) +
                          (error == ETIMEDOUT ? " (THESEUS_HEARTBEAT_TIMEOUT)" : ""));
  }
  retry_at_ns_ = std::min(now + backoff_ns_, give_up_ns_);
  backoff_ns_ = std::min(backoff_ns_ * 2, kMaxConnectBackoffNs);
  return {};
}

Status TcpConnector::send_hello() {
  const ssize_t sent = send(socket_.fd(), reinterpret_cast<const char*>(&hello_) + hello_sent_,
                            sizeof hello_ - hello_sent_, MSG_NOSIGNAL);
  if (sent < 0) return errno == EAGAIN || errno == EINTR ? Status() : retry(errno);
  hello_sent_ += static_cast<size_t>(sent);
  return {};
}

}  // namespace theseus
