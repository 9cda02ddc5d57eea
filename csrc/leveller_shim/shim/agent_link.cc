#include "leveller_shim/shim/agent_link.h"

#include <sys/socket.h>
#include <sys/un.h>

#include <algorithm>
#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <string_view>

#include "base/os/peer_user.h"

namespace theseus::rdma {
namespace {

constexpr size_t kMaxUnsent = 4 << 20;  // some ten thousand pairs

}  // namespace

bool AgentLink::connect() {
  unsent_.clear();
  received_.reset();
  // An abstract name, one a network namespace. The variable is for tests.
  const char* const other = std::getenv("LEVELLER_SOCKET");
  const std::string_view name = other != nullptr ? other : "theseus-leveller";
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  const size_t length = std::min(name.size(), sizeof address.sun_path - 1);
  std::memcpy(address.sun_path + 1, name.data(), length);
  socket_ = Fd(::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
  const auto size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length);
  if (!socket_ || ::connect(socket_.get(), reinterpret_cast<const sockaddr*>(&address), size) != 0 ||
      !peer_runs_as_this_user_or_root(socket_.get())) {
    socket_.reset();
    return false;
  }
  send(FrameType::kHello, kFramesVersion);
  return true;
}

void AgentLink::flush() {
  size_t sent = 0;
  while (connected() && sent < unsent_.size()) {
    const ssize_t done = ::send(socket_.get(), unsent_.data() + sent, unsent_.size() - sent, MSG_NOSIGNAL);
    if (done >= 0) {
      sent += static_cast<size_t>(done);
    } else if (errno == EAGAIN && unsent_.size() < kMaxUnsent) {
      break;
    } else if (errno != EINTR) {
      socket_.reset();
    }
  }
  unsent_.erase(0, sent);
}

bool AgentLink::read() {
  std::byte part[16 << 10];
  for (;;) {
    const ssize_t got = ::recv(socket_.get(), part, sizeof part, 0);
    if (got <= 0) return got < 0 && (errno == EAGAIN || errno == EINTR);
    received_.feed(part, static_cast<size_t>(got));
    if (static_cast<size_t>(got) < sizeof part) return true;
  }
}

void AgentLink::receive(const std::function<void(FrameType, const std::byte*, size_t)>& take) {
  if (!connected()) return;
  if (!read()) return socket_.reset();
  while (const std::optional<Frame> frame = received_.next()) {
    take(static_cast<FrameType>(frame->type), reinterpret_cast<const std::byte*>(frame->payload.data()),
         frame->payload.size());
  }
  if (received_.oversized()) socket_.reset();
}

}  // namespace theseus::rdma
