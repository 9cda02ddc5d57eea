// Up to release 2.30, NCCL's proxy thread follows the time stamps of its kernels, which is safe only for eager
// collectives. With stamps, a group of transfers can end in an internal error, and a graph can leave the proxy waiting
// for ever. NCCL tells its profiler of such a call after it has decided on the stamps, so this library, which makes the
// call, tells the profiler before.
#pragma once

#include <functional>

#include "drivers/nccl/calls.h"

namespace theseus::nccl {

constexpr bool stamps_need_guard(int release) { return release >= 22700 && release < 23100; }

enum class StampOrder : uint8_t { Pause, Resume, End };

// For the profiler, which stays loaded. `obey` is thread-safe. Pauses nest, and End is final.
void guard_stamps(void (*obey)(StampOrder));

// Whether NCCL's counts of work on the CPU and on the GPU may differ after this call of `rank`. All later calls would
// then get the stamps of earlier ones.
bool may_shift_stamps(const Call& call, int rank);

// Lives while NCCL creates a communicator for this library. The calls of any other never pass a StampGuard.
struct GuardedCreation {
  GuardedCreation();
  ~GuardedCreation();
  GuardedCreation(const GuardedCreation&) = delete;
  GuardedCreation& operator=(const GuardedCreation&) = delete;
  static bool is_going_on();
};

// Lives while NCCL is given the call.
class StampGuard {
 public:
  StampGuard(const Call& call, int rank, const std::function<bool()>& is_captured);
  ~StampGuard();
  StampGuard(const StampGuard&) = delete;
  StampGuard& operator=(const StampGuard&) = delete;

 private:
  void (*paused_)(StampOrder) = nullptr;
};

}  // namespace theseus::nccl
