// What a child of fork() may do with the library.
//
// A child must not keep its copies of our sockets (peers would not see the parent die), nor touch locks and threads
// that it did not inherit. Once the library runs in a process, every child of fork() closes all registered descriptors
// at once and is inert: the entry points check a mark and return InvalidUsage. A child that begins a communicator of
// its own restarts the library, with new threads and tables (base/os/per_process.h). The communicators that it has
// inherited stay the parent's, and know it by their ProcessStamp.
#pragma once

#include <atomic>
#include <cstdint>
#include <mutex>
#include <string>

#include "base/result.h"

namespace theseus {

// From now on children of fork() close the registered descriptors and begin a new generation. Idempotent.
void watch_forks();

// From now on they are also inert, until they restart the library. Idempotent.
void arm_fork_guard();

// From now on they stay inert, because this process uses `what`, which a child cannot begin anew. `what` is a literal.
void forbid_restart_after_fork(const char* what);

// Makes the library usable in an inert child. Does nothing elsewhere.
Status restart_after_fork();

// True in an inert child.
bool is_forked_child();

// InvalidUsage in an inert child, else ok.
Status check_not_forked();

extern std::atomic<uint32_t> forks_watched;  // read through fork_generation(), which every call does

// Counts the forks between the process that began to watch them and this one. A descriptor of another generation is not
// ours to close: the child closed it already, and the number may have been given to someone else.
inline uint32_t fork_generation() { return forks_watched.load(std::memory_order_relaxed); }

// Tells the process that made an object from its children, which must neither use nor destroy that object.
class ProcessStamp {
 public:
  ProcessStamp() { watch_forks(); }

  bool inherited() const { return generation_ != fork_generation(); }
  // InvalidUsage if it is inherited, else ok.
  Status check() const { return inherited() ? refusal() : Status(); }

 private:
  static Status refusal();

  uint32_t generation_ = fork_generation();
};

// Guards a table that children go on using: fork() holds the lock, so that they find the table whole. Never destroyed.
class ForkMutex : public std::mutex {
 public:
  // Run around fork(), with the locks of all such tables held.
  struct Hooks {
    void (*before)() = nullptr;
    void (*in_parent)() = nullptr;
    void (*in_child)() = nullptr;
  };

  ForkMutex() : ForkMutex(Hooks{}) {}
  explicit ForkMutex(const Hooks& hooks);
};

// Descriptors that a child closes. Fd (base/os/fd.h) does this by itself.
void register_descriptor(int descriptor);
void unregister_descriptor(int descriptor);
// Whether the descriptor is this library's.
bool is_registered_descriptor(int descriptor);

}  // namespace theseus
