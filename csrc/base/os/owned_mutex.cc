#include "base/os/owned_mutex.h"

#include <linux/membarrier.h>
#include <sched.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include <chrono>
#include <thread>

namespace theseus {
namespace {

long membarrier(int command) { return syscall(SYS_membarrier, command, 0, 0); }

#if defined(__SANITIZE_THREAD__)
// ThreadSanitizer does not know membarrier, and would take the owner's plain stores for races.
bool has_membarrier() { return false; }
#else
bool has_membarrier() {
  static const long commands = membarrier(MEMBARRIER_CMD_QUERY);
  return commands > 0 && (commands & MEMBARRIER_CMD_PRIVATE_EXPEDITED) != 0;
}
#endif

// In a process with threads, registering waits for an RCU grace period, which takes 10 ms or more. It is therefore left
// to the first newcomer, and most processes never have one. The owner's next call waits for it too, once in a process.
void fence_all_threads() {
  if (membarrier(MEMBARRIER_CMD_PRIVATE_EXPEDITED) == 0) return;
  membarrier(MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED);
  if (membarrier(MEMBARRIER_CMD_PRIVATE_EXPEDITED) == 0 || membarrier(MEMBARRIER_CMD_GLOBAL) == 0) return;
  // A sandbox has refused what it had offered. The owner's store leaves its core in far less time than this.
  std::this_thread::sleep_for(std::chrono::milliseconds(20));
}

constexpr int kYields = 100;
constexpr timespec kNap{0, 100'000};

}  // namespace

void OwnedMutex::lock_shared_way() {
  mutex_.lock();
  if (shared_) return;
  const uintptr_t owner = owner_.load(std::memory_order_relaxed);
  if (owner == 0 && has_membarrier()) {
    // Held through mutex_ this once; owned from the next time on.
    owner_.store(self(), std::memory_order_relaxed);
    return;
  }
  shared_ = true;
  if (owner == 0) return;
  owner_.store(0, std::memory_order_relaxed);
  fence_all_threads();
  // From here on the owner comes by mutex_; it may still be inside, for as long as a request takes.
  for (int looks = 0; inside_.load(std::memory_order_acquire); ++looks) {
    if (looks < kYields) {
      sched_yield();
    } else {
      nanosleep(&kNap, nullptr);
    }
  }
  by_owner_ = false;
}

}  // namespace theseus
