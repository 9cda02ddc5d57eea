// What the library calls in the place of libc. cmake/Tests.cmake passes --wrap to the linker for each function here.
#include <linux/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <ctime>
#include <span>

#include "unit/control_plane/simulated_kernel.h"

using theseus::simulated::Ip;
using theseus::simulated::Kernel;
using theseus::simulated::Tcp;

namespace {

Kernel& kernel() { return Kernel::get(); }

Ip ip_of(const sockaddr* address) { return Ip::of(*reinterpret_cast<const sockaddr_in*>(address)); }

int give_address(Ip ip, sockaddr* address, socklen_t* length) {
  *reinterpret_cast<sockaddr_in*>(address) = ip.to_sockaddr();
  *length = sizeof(sockaddr_in);
  return 0;
}

// Of a path that passes packets of any size, to a receiver that always has room.
tcp_info info_of(const Tcp& end) {
  tcp_info info{};
  info.tcpi_unacked = end.unacknowledged.empty() ? 0 : 1;
  info.tcpi_retransmits = static_cast<uint8_t>(end.losses);
  info.tcpi_last_ack_recv = static_cast<uint32_t>((kernel().now() - end.heard_at) / 1'000'000);
  info.tcpi_bytes_acked = 1 << 30;
  return info;
}

}  // namespace

// NOLINTBEGIN(bugprone-reserved-identifier, cert-dcl37-c, cert-dcl51-cpp, readability-identifier-naming)
extern "C" {

int __real_close(int fd);
int __real_eventfd(unsigned value, int flags);
int __real_poll(pollfd* entries, nfds_t count, int milliseconds);
ssize_t __real_write(int fd, const void* data, size_t bytes);

int __wrap_clock_gettime(clockid_t, timespec* time) {
  *time = {static_cast<time_t>(kernel().now() / 1'000'000'000), static_cast<long>(kernel().now() % 1'000'000'000)};
  return 0;
}

// Frames carry these two, and their lengths must not change a run.
pid_t __wrap_getpid() { return 1; }
int __wrap_gethostname(char* name, size_t bytes) {
  std::strncpy(name, "simulated", bytes);
  return 0;
}

int __wrap_pthread_create(pthread_t*, const pthread_attr_t*, void* (*function)(void*), void* argument) {
  kernel().watch_thread = [function, argument] { function(argument); };
  return 0;
}

// A spurious wake-up, after a moment.
int __wrap_pthread_cond_clockwait(pthread_cond_t*, pthread_mutex_t* mutex, clockid_t, const timespec*) {
  pthread_mutex_unlock(mutex);
  kernel().block(0.01, [] { return false; });
  return pthread_mutex_lock(mutex);
}

// The first one is the event loop's.
int __wrap_eventfd(unsigned value, int flags) {
  const int fd = __real_eventfd(value, flags);
  if (kernel().wake_descriptor < 0) kernel().wake_descriptor = fd;
  return fd;
}

ssize_t __wrap_write(int fd, const void* data, size_t bytes) {
  if (fd != kernel().wake_descriptor) return __real_write(fd, data, bytes);
  kernel().is_woken = true;
  return static_cast<ssize_t>(bytes);
}

int __wrap_epoll_ctl(int, int operation, int fd, const epoll_event* event) {
  kernel().watch(fd, operation == EPOLL_CTL_DEL ? nullptr : event);
  return 0;
}

int __wrap_epoll_wait(int, epoll_event* events, int most, int milliseconds) {
  return kernel().epoll_wait(events, most, milliseconds);
}

// The events of poll and of epoll have the same values.
int __wrap_poll(pollfd* entries, nfds_t count, int milliseconds) {
  if (count == 1 && entries->fd == STDERR_FILENO) return __real_poll(entries, count, milliseconds);
  const auto ready = [&] {
    return static_cast<int>(std::ranges::count_if(std::span(entries, count), [](pollfd& entry) {
      entry.revents = static_cast<short>(Kernel::events_of(kernel().at(entry.fd), static_cast<uint16_t>(entry.events)));
      return entry.revents != 0;
    }));
  };
  if (milliseconds != 0) kernel().block(milliseconds < 0 ? 1 : milliseconds * 1e-3, [&] { return ready() > 0; });
  return ready();
}

int __wrap_socket(int, int, int) { return kernel().open(); }

int __wrap_socketpair(int, int, int, int* ends) {
  kernel().open_pair(ends);
  return 0;
}

int __wrap_bind(int fd, const sockaddr* address, socklen_t) {
  if (address->sa_family == AF_INET) kernel().at(fd).ip = ip_of(address);
  return 0;
}

int __wrap_listen(int fd, int) {
  kernel().listen(fd);
  return 0;
}

int __wrap_connect(int fd, const sockaddr* address, socklen_t) { return kernel().connect(fd, ip_of(address)); }

int __wrap_accept4(int fd, sockaddr*, socklen_t*, int) { return kernel().accept(fd); }

int __wrap_getsockname(int fd, sockaddr* address, socklen_t* length) {
  return give_address(kernel().at(fd).ip, address, length);
}

int __wrap_getpeername(int fd, sockaddr* address, socklen_t* length) {
  const Tcp& end = kernel().at(fd);
  if (end.state == Tcp::State::Connected) return give_address(end.ip.other_end(), address, length);
  errno = ENOTCONN;
  return -1;
}

int __wrap_getsockopt(int fd, int level, int option, void* value, socklen_t* length) {
  if (level == IPPROTO_TCP && option == TCP_INFO && Kernel::owns(fd)) {
    const tcp_info info = info_of(kernel().at(fd));
    *length = std::min<socklen_t>(*length, sizeof info);
    std::memcpy(value, &info, *length);
    return 0;
  }
  if (level == SOL_SOCKET && option == SO_ERROR) {
    *static_cast<int*>(value) = std::exchange(kernel().at(fd).error, 0);
    return 0;
  }
  errno = ENOPROTOOPT;
  return -1;
}

int __wrap_setsockopt(int fd, int level, int option, const void*, socklen_t) {
  if (level == SOL_SOCKET && option == SO_LINGER) kernel().at(fd).resets_on_close = true;
  return 0;
}

ssize_t __wrap_send(int fd, const char* data, size_t bytes, int) { return kernel().send(fd, data, bytes); }

ssize_t __wrap_recv(int fd, char* data, size_t bytes, int) { return kernel().recv(fd, data, bytes); }

// The same under _FORTIFY_SOURCE.
ssize_t __wrap___recv_chk(int fd, char* data, size_t bytes, size_t, int) { return kernel().recv(fd, data, bytes); }
int __wrap___poll_chk(pollfd* entries, nfds_t count, int milliseconds, size_t) {
  return __wrap_poll(entries, count, milliseconds);
}

int __wrap_close(int fd) {
  if (!Kernel::owns(fd)) return __real_close(fd);
  kernel().close(fd);
  return 0;
}

}  // extern "C"
// NOLINTEND(bugprone-reserved-identifier, cert-dcl37-c, cert-dcl51-cpp, readability-identifier-naming)
