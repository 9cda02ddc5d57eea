// NCCL's proxy threads expect a core each, and yield in a loop while they wait. Here they share few cores with the
// threads that stand for GPUs, so a yield may sleep.
#include <sched.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cstdlib>

extern "C" int sched_yield() noexcept {
  static const char* const given = std::getenv("FAKE_YIELD");
  static const auto microseconds = static_cast<useconds_t>(given == nullptr ? 0 : std::strtoul(given, nullptr, 10));
  return microseconds > 0 ? usleep(microseconds) : static_cast<int>(syscall(SYS_sched_yield));
}
