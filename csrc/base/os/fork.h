// The library is permanently disabled in a forked child.
//
// A child must not keep its copies of our sockets (peers would not see the parent die), nor touch locks and threads
// that it did not inherit. Once the library runs in a process, every child of fork() closes all registered descriptors
// at once and is marked; the entry points check the mark and return InvalidUsage. A process that has only made unique
// ids may still fork its ranks: its children close the descriptors, but are not marked.
#pragma once

#include <cstdint>
#include <string>

#include "base/result.h"

namespace theseus {

// From now on children of fork() close the registered descriptors and begin a new generation. Idempotent.
void watch_forks();

// From now on they are also inert. Idempotent.
void arm_fork_guard();

// True in a child of a process in which the library was running.
bool is_forked_child();

// Counts the forks between the process that began to watch them and this one. A descriptor of another generation is not
// ours to close: the child closed it already, and the number may have been given to someone else.
uint32_t fork_generation();

// InvalidUsage in a forked child, else ok.
Status check_not_forked();

// Descriptors that a child closes. Fd (base/os/fd.h) does this by itself.
void register_descriptor(int descriptor);
void unregister_descriptor(int descriptor);

}  // namespace theseus
