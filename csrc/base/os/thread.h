// Threads of the library's own.
#pragma once

#include <pthread.h>
#include <signal.h>

namespace theseus {

// Whether the calling thread is the one that sends the heartbeats (bootstrap/process_server.h), and so must never
// block.
inline thread_local bool is_watch_thread = false;

// The first thing that such a thread does: the application's signals are not for it. `name`: at most 15 characters.
inline void become_library_thread(const char* name) {
  sigset_t all;
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, nullptr);
  pthread_setname_np(pthread_self(), name);
}

}  // namespace theseus
