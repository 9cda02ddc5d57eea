#include "base/notice.h"

#include <poll.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <mutex>
#include <set>
#include <system_error>

#include "base/env.h"
#include "base/log.h"
#include "base/os/fork.h"
#include "base/os/hanging_disk.h"
#include "base/os/thread.h"

namespace theseus {
namespace {

constexpr std::chrono::milliseconds kWatchThreadPatience(20);
constexpr std::chrono::milliseconds kNoticePatience(1000);
constexpr int kMostUnwrittenNotices = 16;  // each holds a thread

// The program has not asked for the line, so a full pipe or a hanging file must not stop it. The line appears when the
// output moves again.
void write_notice(const std::string& line) {
  static std::atomic<int> unwritten{0};
  if (unwritten >= kMostUnwrittenNotices) return;
  ++unwritten;
  const auto write_and_count = [line] {
    write_line(STDERR_FILENO, line);
    return --unwritten;
  };
  try {
    (void)unless_disk_hangs(write_and_count, is_watch_thread ? kWatchThreadPatience : kNoticePatience);
  } catch (const std::system_error&) {  // the line may be about the very limit on threads
    write_and_count();
  }
}

}  // namespace

void write_line(int descriptor, const std::string& line) {
  pollfd room{descriptor, POLLOUT, 0};
  if (is_watch_thread && poll(&room, 1, static_cast<int>(kWatchThreadPatience.count())) == 0) return;
  [[maybe_unused]] const ssize_t written = write(descriptor, line.data(), line.size());
}

void tell_user(const std::string& message) {
  std::string line = "theseus: ";
  for (const char c : message) line += static_cast<unsigned char>(c) < ' ' ? '?' : c;  // names are users' text
  write_notice(line + '\n');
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
