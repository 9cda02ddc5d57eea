// A device context that a program has opened, with our functions in its table of operations: posts and polls of
// programs are inline functions that go through it.
#pragma once

#include <pthread.h>
#include <sched.h>

#include <atomic>
#include <functional>
#include <mutex>
#include <unordered_map>

#include "leveller_shim/device.h"
#include "leveller_shim/verbs/real.h"

namespace theseus::rdma {

// Held for a few hundred nanoseconds and rarely contended, so it spins briefly before it sleeps. A program that polls
// without pause would starve another thread, so a waiter announces itself.
class ShortMutex {
 public:
  void lock() {
    for (int i = 0; i < kMaxYields && awaited_.load(std::memory_order_relaxed); ++i) sched_yield();
    pthread_mutex_lock(&mutex_);
  }
  void unlock() { pthread_mutex_unlock(&mutex_); }
  // For one thread alone.
  void lock_first() {
    awaited_.store(true, std::memory_order_relaxed);
    pthread_mutex_lock(&mutex_);
    awaited_.store(false, std::memory_order_relaxed);
  }

 private:
  static constexpr int kMaxYields = 100;  // for a thread of real-time priority, a yield does nothing

  pthread_mutex_t mutex_ = PTHREAD_ADAPTIVE_MUTEX_INITIALIZER_NP;
  std::atomic<bool> awaited_{false};
};

class Context {
 public:
  // Puts itself into the context's table. What finds no place in the list of contexts is left as it is.
  static void take_over(const VerbsLibrary& library, ibv_context* handle);
  // Before the context is closed.
  static void give_back(ibv_context* handle);
  // Null: not taken over.
  static Context* of(const ibv_context* handle);
  // One after the other, each locked; meanwhile none is opened or closed. For one thread alone.
  static void for_each(const std::function<void(Context&)>& visit);

  const VerbsLibrary& library() const { return library_; }
  const ibv_context_ops& operations() const { return operations_; }
  const verbs_context& extended() const { return extended_; }
  ibv_context* handle() const { return handle_; }
  // Tells contexts apart, also from earlier ones at the same address.
  uint64_t id() const { return id_; }

  void add_queue(ibv_cq* queue, uint32_t spare);
  void remove_queue(ibv_cq* queue);
  // `spare`: whether the pair takes one more send than the program knows of.
  void add(ibv_qp* pair, const ibv_qp_cap& limits, bool all_signalled, bool spare, int refusal);
  void remove(ibv_qp* pair);
  // The lock that a thread holds from ibv_wr_start or ibv_start_poll on a pair or queue to the matching end.
  std::mutex& section_of(const void* object);

  Device& device() { return device_; }
  // Guards the device, and calls that change a pair.
  ShortMutex mutex;

 private:
  Context(const VerbsLibrary& library, ibv_context* handle, uint64_t id);

  const VerbsLibrary& library_;
  ibv_context* const handle_;
  const uint64_t id_;
  const ibv_context_ops operations_;
  verbs_context extended_{};
  RealVerbs verbs_;
  Device device_;
  // Completion queues, and for how many pairs more each has room for a completion of ours.
  std::unordered_map<ibv_cq*, uint32_t> spare_;
  // Pairs that have taken such a room, and where.
  std::unordered_map<uint32_t, ibv_cq*> rooms_;
  std::unordered_map<const void*, std::mutex> sections_;
};

}  // namespace theseus::rdma
