#include "bootstrap/agent/agent_start.h"

#include <dirent.h>
#include <fcntl.h>
#include <signal.h>
#include <spawn.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cinttypes>
#include <cstddef>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "base/env.h"
#include "bootstrap/interfaces.h"

extern char** environ;

namespace theseus {
namespace {

constexpr size_t kErrorBytesKept = 1000;

// The agent outlives the rank, and must not keep the application's pipes and sockets open.
void close_other_descriptors(posix_spawn_file_actions_t& actions) {
#if __GLIBC_PREREQ(2, 34)
  posix_spawn_file_actions_addclosefrom_np(&actions, 3);
#else
  // The wheels are built for an older glibc. It ignores a descriptor that is closed by the time of the spawn.
  DIR* const listing = opendir("/proc/self/fd");
  if (listing == nullptr) return;
  while (const dirent* entry = readdir(listing)) {
    const auto descriptor = static_cast<int>(std::strtol(entry->d_name, nullptr, 10));
    if (descriptor > 2) posix_spawn_file_actions_addclose(&actions, descriptor);
  }
  closedir(listing);
#endif
}

uint64_t hash_names(const std::string& job, const std::string& host) {
  uint64_t value = 0xcbf29ce484222325u;  // FNV-1a
  const auto add = [&value](char byte) { value = (value ^ static_cast<unsigned char>(byte)) * 0x100000001b3u; };
  for (const char byte : job) add(byte);
  add('\0');
  for (const char byte : host) add(byte);
  return value;
}

// A shell command that gives the agent this process's rails. Interfaces may have any name.
std::string nics_for_agent() {
  std::string quoted;
  for (const char each : nics_beyond_settings()) quoted += each == '\'' ? std::string("'\\''") : std::string(1, each);
  return quoted.empty() ? "" : "export THESEUS_NICS='" + quoted + "'; ";
}

}  // namespace

std::string agent_socket_name(const std::string& job, const std::string& host) {
  char name[80];
  std::snprintf(name, sizeof name, "theseus-agent-%u-%016" PRIx64, getuid(), hash_names(job, host));
  return name;
}

Fd claim_agent_start(const std::string& job, const std::string& host) {
  Fd claim(socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0));
  if (!claim) return claim;
  const std::string name = agent_socket_name(job, host) + "-start";
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  std::memcpy(address.sun_path + 1, name.data(), name.size());
  const auto size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + name.size());
  if (bind(claim.get(), reinterpret_cast<const sockaddr*>(&address), size) != 0) claim.reset();
  return claim;
}

std::string agent_command() {
  const std::string set = settings::agent();
  if (set == "on") return settings::default_agent();
  return set == "off" ? "" : set;
}

Result<int> start_agent(const std::string& command, const std::string& job, const std::string& host, int errors) {
  posix_spawn_file_actions_t actions;
  posix_spawn_file_actions_init(&actions);
  if (errors >= 0) posix_spawn_file_actions_adddup2(&actions, errors, 2);
  posix_spawn_file_actions_addopen(&actions, 0, "/dev/null", O_RDWR, 0);
  posix_spawn_file_actions_adddup2(&actions, 0, 1);
  if (errors < 0) posix_spawn_file_actions_adddup2(&actions, 0, 2);
  close_other_descriptors(actions);
  posix_spawnattr_t attributes;
  posix_spawnattr_init(&attributes);
  sigset_t none, all;
  sigemptyset(&none);
  sigfillset(&all);
  posix_spawnattr_setsigmask(&attributes, &none);
  posix_spawnattr_setsigdefault(&attributes, &all);
  posix_spawnattr_setflags(&attributes, POSIX_SPAWN_SETSID | POSIX_SPAWN_SETSIGMASK | POSIX_SPAWN_SETSIGDEF);
  // The shell exits at once, so the agent is reparented and never becomes a zombie of the application.
  // LEVELLER must not take it for a process of the job, or the agent's connections would get the job's level.
  const std::string script = "unset LEVELLER_JOB; " + nics_for_agent() + command + " \"$@\" &";
  const char* arguments[] = {"sh", "-c", script.c_str(), "sh", "--job", job.c_str(), "--host", host.c_str(), nullptr};
  pid_t pid = -1;
  const int error = posix_spawn(&pid, "/bin/sh", &actions, &attributes, const_cast<char**>(arguments), environ);
  posix_spawn_file_actions_destroy(&actions);
  posix_spawnattr_destroy(&attributes);
  if (error != 0) return Status::from_errno("cannot start the node's agent", error);
  return pid;
}

bool reap_agent_start(int pid) {
  const pid_t reaped = waitpid(pid, nullptr, WNOHANG);
  return reaped == pid || (reaped < 0 && errno == ECHILD);  // ECHILD: the application waits for any child
}

Fd AgentErrors::open() {
  tail_.clear();
  std::array<int, 2> ends{-1, -1};
  // Neither end blocks: an agent must not wait for a rank that is stopped.
  if (pipe2(ends.data(), O_CLOEXEC | O_NONBLOCK) != 0) return {};
  pipe_ = Fd(ends[0]);
  return Fd(ends[1]);
}

bool AgentErrors::read() {
  if (!pipe_.valid()) return false;
  std::array<char, 4096> bytes{};
  const ssize_t count = ::read(pipe_.get(), bytes.data(), bytes.size());
  if (count > 0) tail_.append(bytes.data(), static_cast<size_t>(count));
  if (tail_.size() > kErrorBytesKept) tail_.erase(0, tail_.size() - kErrorBytesKept);
  if (count == 0) pipe_.reset();
  return count == 0;
}

std::string AgentErrors::last_line() const {
  const std::string lines = tail_.substr(0, tail_.find_last_not_of(" \r\n") + 1);
  return lines.substr(lines.rfind('\n') + 1);
}

}  // namespace theseus
