// NCCL's threads expect a core each, and spin while they wait: its proxy yields in a loop, and its set-up keeps trying
// sockets that have nothing. Here they share few cores with those that they wait for, so these calls sleep.
#undef _FORTIFY_SOURCE  // which would define recv in its header
#include <dlfcn.h>
#include <poll.h>
#include <sched.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>
#include <utility>

#include "gpu_machine/runtime/lookup.h"
#include "ptx/parking.h"

namespace gpu_machine {
namespace {

useconds_t yield_microseconds() {
  static const char* const given = std::getenv("FAKE_YIELD");
  static const auto microseconds = static_cast<useconds_t>(given == nullptr ? 0 : std::strtoul(given, nullptr, 10));
  return microseconds;
}

// In a row and without a yield. The proxy tries many sockets between two yields, and must not wait for one of them.
struct Failures {
  int all = 0;
  int socket = -1;
  int of_socket = 0;
};
thread_local Failures failures;

// Passes on the result of a call that reads `socket`, after a wait for it if NCCL is spinning.
template <class Result>
Result paced(const void* caller, int socket, Result result) {
  constexpr int kMostOfOneSocket = 16, kMostOfAll = 512, kWaitMilliseconds = 1;
  if (!is_code_of_nccl(caller) || yield_microseconds() == 0) return result;
  if (result >= 0 || errno != EAGAIN) {
    failures = {};
    return result;
  }
  failures.of_socket = std::exchange(failures.socket, socket) == socket ? failures.of_socket + 1 : 1;
  if (++failures.all < kMostOfAll && failures.of_socket < kMostOfOneSocket) return result;
  // The loop may be waiting for something else as well, so it gets some tries between two waits.
  if (failures.all % kMostOfOneSocket != 0) return result;
  pollfd readable{socket, POLLIN, 0};
  poll(&readable, 1, kWaitMilliseconds);
  errno = EAGAIN;
  return result;
}

template <class Function>
Function* next_definition(Function* /*own*/, const char* name) {
  return reinterpret_cast<Function*>(dlsym(RTLD_NEXT, name));
}

}  // namespace
}  // namespace gpu_machine

extern "C" {

int sched_yield() noexcept {
  const useconds_t microseconds = gpu_machine::yield_microseconds();
  if (microseconds == 0) return static_cast<int>(syscall(SYS_sched_yield));
  if (!gpu_machine::is_code_of_nccl(__builtin_return_address(0))) return usleep(microseconds);
  gpu_machine::failures = {};
  ptx::park_proxy();
  return 0;
}

ssize_t recv(int socket, void* data, size_t bytes, int flags) {
  static const auto next = gpu_machine::next_definition(recv, "recv");
  return gpu_machine::paced(__builtin_return_address(0), socket, next(socket, data, bytes, flags));
}

ssize_t recvmsg(int socket, msghdr* message, int flags) {
  static const auto next = gpu_machine::next_definition(recvmsg, "recvmsg");
  return gpu_machine::paced(__builtin_return_address(0), socket, next(socket, message, flags));
}

int accept(int socket, sockaddr* address, socklen_t* bytes) {
  static const auto next = gpu_machine::next_definition(accept, "accept");
  return gpu_machine::paced(__builtin_return_address(0), socket, next(socket, address, bytes));
}

}  // extern "C"
