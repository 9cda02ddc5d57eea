#include "base/notice.h"

#include <poll.h>
#include <unistd.h>

#include <mutex>
#include <set>

#include "base/env.h"
#include "base/log.h"
#include "base/os/fork.h"
#include "base/os/thread.h"

namespace theseus {

void write_line(int descriptor, const std::string& line) {
  constexpr int kRoomMs = 20;
  pollfd room{descriptor, POLLOUT, 0};
  if (is_watch_thread && poll(&room, 1, kRoomMs) == 0) return;
  [[maybe_unused]] const ssize_t written = write(descriptor, line.data(), line.size());
}

void tell_user(const std::string& message) {
  std::string line = "theseus: ";
  for (const char c : message) line += static_cast<unsigned char>(c) < ' ' ? '?' : c;  // names are users' text
  line += '\n';
  write_line(STDERR_FILENO, line);
}

void warn_user(const std::string& message) { tell_user("warning: " + message); }

void warn_of_setting(const std::string& message) {
  THESEUS_WARN(message);
  if (!log_enabled(LogLevel::Warn, kLogAll) || !settings::debug_file().empty()) warn_user(message);
}

void warn_of_setting_once(const std::string& message) {
  static auto& mutex = *new ForkMutex;
  static auto& warned = *new std::set<std::string>;
  std::unique_lock lock(mutex);
  const bool is_new = warned.insert(message).second;
  lock.unlock();
  if (is_new) warn_of_setting(message);
}

}  // namespace theseus
