#include "engines/nccl/network/check_process.h"

#include <fcntl.h>
#include <poll.h>
#include <spawn.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <csignal>
#include <thread>

#include "drivers/nccl/net_plugin.h"
#include "drivers/nccl/plugin_library.h"

namespace theseus {

CheckProcess::CheckProcess(std::vector<std::string> arguments) {
  std::string path = nccl::beside_library(kNetCheckFile);
  std::vector<char*> words{path.data()};
  for (std::string& each : arguments) words.push_back(each.data());
  words.push_back(nullptr);
  std::array<int, 2> ends{-1, -1};
  int error = socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends.data()) == 0 ? 0 : errno;
  if (error == 0) {
    socket_ = Fd(ends[0]);
    const Fd childs(ends[1]);
    posix_spawn_file_actions_t actions;
    posix_spawn_file_actions_init(&actions);
    posix_spawn_file_actions_adddup2(&actions, childs.get(), STDIN_FILENO);
    if (!nccl::is_word(nccl::setting_of_nccl("NCCL_DEBUG"), "INFO")) {
      posix_spawn_file_actions_addopen(&actions, STDERR_FILENO, "/dev/null", O_WRONLY, 0);
    }
    posix_spawn_file_actions_adddup2(&actions, STDERR_FILENO, STDOUT_FILENO);
    error = posix_spawn(&pid_, path.c_str(), &actions, nullptr, words.data(), environ);
    posix_spawn_file_actions_destroy(&actions);
  }
  if (error == 0) return;
  pid_ = -1;
  outcome_ = {CheckMessage::Kind::Failed, Status::from_errno("cannot start " + path, error).message()};
}

CheckProcess::~CheckProcess() { end(); }

// An error shows at the next receive.
void CheckProcess::send(const CheckMessage& message) {
  const std::string bytes = message.encode();
  if (socket_.valid()) (void)::send(socket_.get(), bytes.data(), bytes.size(), MSG_NOSIGNAL | MSG_DONTWAIT);
}

CheckMessage CheckProcess::receive(const Deadline& deadline) {
  if (outcome_.has_value()) return *outcome_;
  for (pollfd watched{socket_.get(), POLLIN, 0}; poll(&watched, 1, deadline.poll_milliseconds()) <= 0;) {
    if (deadline.expired()) return {};
  }
  std::array<char, CheckMessage::kMostBytes> bytes{};
  const ssize_t got = recv(socket_.get(), bytes.data(), bytes.size(), MSG_DONTWAIT);
  CheckMessage message = got > 0 ? CheckMessage::decode({bytes.data(), static_cast<size_t>(got)})
                                 : CheckMessage{CheckMessage::Kind::Failed, "its process has ended" + end()};
  if (message.kind != CheckMessage::Kind::Ids) outcome_ = message;
  return message;
}

// A process that hangs in a driver does not end even when it is killed.
std::string CheckProcess::end() {
  constexpr double kPatienceSeconds = 5;
  socket_.reset();
  const int pid = std::exchange(pid_, -1);
  for (int attempt = 0; pid > 0 && attempt < 2; ++attempt) {
    for (const Deadline limit = Deadline::after(kPatienceSeconds); !limit.expired();) {
      int status = 0;
      const pid_t reaped = waitpid(pid, &status, WNOHANG);
      if (reaped < 0) return "";  // the program waits for any child
      if (reaped == pid && WIFSIGNALED(status)) return " with signal " + std::to_string(WTERMSIG(status));
      if (reaped == pid) return " with status " + std::to_string(WEXITSTATUS(status));
      std::this_thread::sleep_for(std::chrono::milliseconds(5));
    }
    kill(pid, SIGKILL);
  }
  return "";
}

}  // namespace theseus
