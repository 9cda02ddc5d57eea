#include "base/os/fork.h"

#include <pthread.h>
#include <unistd.h>

#include <memory>
#include <set>
#include <vector>

namespace theseus {

std::atomic<uint32_t> forks_watched{0};

namespace {

std::atomic<bool> armed{false};
std::atomic<bool> forked{false};
std::atomic<const char*> restart_obstacle{nullptr};

struct GuardedTable {
  std::mutex* mutex;
  ForkMutex::Hooks hooks;
};

// Never destroyed: descriptors are closed by threads that outlive static destructors.
struct Registry {
  std::mutex mutex;
  std::set<int> descriptors;
  std::vector<GuardedTable> tables;
};
Registry& registry() {
  static Registry* instance = new Registry;
  return *instance;
}

// Releases the locks of the first `tables` tables, and the registry's.
void release_fork_locks(size_t tables) {
  for (size_t i = 0; i < tables; ++i) registry().tables[i].mutex->unlock();
  registry().mutex.unlock();
}

// Other threads nest these locks in orders of their own, so this waits for one only while it holds none.
void take_fork_locks() {
  for (;;) {
    registry().mutex.lock();
    const std::vector<GuardedTable>& tables = registry().tables;
    size_t taken = 0;
    while (taken < tables.size() && tables[taken].mutex->try_lock()) ++taken;
    if (taken == tables.size()) return;
    std::mutex& busy = *tables[taken].mutex;
    release_fork_locks(taken);
    const std::lock_guard wait(busy);
  }
}

void run_fork_hooks(void (*ForkMutex::Hooks::*which)()) {
  for (const GuardedTable& table : registry().tables) {
    if (table.hooks.*which != nullptr) (table.hooks.*which)();
  }
}

void before_fork() {
  take_fork_locks();
  run_fork_hooks(&ForkMutex::Hooks::before);
}

void after_fork_in_parent() {
  run_fork_hooks(&ForkMutex::Hooks::in_parent);
  release_fork_locks(registry().tables.size());
}

void after_fork_in_child() {
  for (const int descriptor : registry().descriptors) close(descriptor);
  // Emptied without freeing, which could meet an allocator lock held by a thread that is gone.
  std::construct_at(&registry().descriptors);
  forked.store(armed.load(std::memory_order_acquire), std::memory_order_release);
  forks_watched.fetch_add(1, std::memory_order_acq_rel);
  run_fork_hooks(&ForkMutex::Hooks::in_child);
  release_fork_locks(registry().tables.size());
}

}  // namespace

void watch_forks() {
  static const int registered = pthread_atfork(before_fork, after_fork_in_parent, after_fork_in_child);
  static_cast<void>(registered);
}

void arm_fork_guard() {
  watch_forks();
  armed.store(true, std::memory_order_release);
}

void forbid_restart_after_fork(const char* what) {
  restart_obstacle.store(what);
  arm_fork_guard();
}

Status restart_after_fork() {
  if (!is_forked_child() || restart_obstacle.load() != nullptr) return check_not_forked();
  forked.store(false, std::memory_order_release);
  return {};
}

bool is_forked_child() { return forked.load(std::memory_order_acquire); }

Status check_not_forked() {
  if (!is_forked_child()) return {};
  const char* const obstacle = restart_obstacle.load();
  if (obstacle == nullptr) {
    return Status::usage("this process was forked from one that uses Theseus, and has made no communicator of its own");
  }
  return Status::usage(std::string("this process was forked from one that uses Theseus with ") + obstacle +
                       "; the library is inert here. Start workers with 'spawn' or 'forkserver', or fork before the "
                       "first communicator");
}

Status ProcessStamp::refusal() {
  return Status::usage(
      "this communicator or process group belongs to the process from which this one was forked. Use it there, or "
      "make a new one here");
}

ForkMutex::ForkMutex(const Hooks& hooks) {
  watch_forks();
  const std::lock_guard lock(registry().mutex);
  registry().tables.push_back({this, hooks});
}

void register_descriptor(int descriptor) {
  std::lock_guard lock(registry().mutex);
  registry().descriptors.insert(descriptor);
}

void unregister_descriptor(int descriptor) {
  std::lock_guard lock(registry().mutex);
  registry().descriptors.erase(descriptor);
}

bool is_registered_descriptor(int descriptor) {
  std::lock_guard lock(registry().mutex);
  return registry().descriptors.contains(descriptor);
}

}  // namespace theseus
