// The words through which TBs and ranks order their work. All else is plain memory, read and written between them.
//
// Every flag is written by one side and read by the other, and each pair below is a release and an acquire: what the
// writer's TB did before, the reader's TB sees after. Both ends are one thread of a TB with a barrier on the other side
// of it, which extends the order to the whole TB. `System` is for flags that another device, another process or the
// host reads; `Device` for those between the TBs of one launch.
//
// Inline PTX, as <cuda/atomic> makes NVRTC eight times slower; a release or acquire is always part of the access to
// the flag itself, never a fence beside a plain or volatile one.
#pragma once

#include "kernels/block.cuh"

namespace theseus::device {

// Two words that arrive each by itself: LL lines.
struct Line {
  U64 low;
  U64 high;
};

#if defined(__CUDACC__)

THESEUS_INLINE U64 load_acquire_system(const U64* flag) {
  U64 value;
  asm volatile("ld.acquire.sys.global.u64 %0, [%1];" : "=l"(value) : "l"(__cvta_generic_to_global(flag)) : "memory");
  return value;
}

THESEUS_INLINE void store_release_system(U64* flag, U64 value) {
  asm volatile("st.release.sys.global.u64 [%0], %1;" ::"l"(__cvta_generic_to_global(flag)), "l"(value) : "memory");
}

THESEUS_INLINE U64 load_acquire_device(const U64* flag) {
  U64 value;
  asm volatile("ld.acquire.gpu.global.u64 %0, [%1];" : "=l"(value) : "l"(__cvta_generic_to_global(flag)) : "memory");
  return value;
}

THESEUS_INLINE void store_release_device(U64* flag, U64 value) {
  asm volatile("st.release.gpu.global.u64 [%0], %1;" ::"l"(__cvta_generic_to_global(flag)), "l"(value) : "memory");
}

// Returns the value before.
THESEUS_INLINE U64 add_device(U64* counter, U64 amount) {
  U64 before;
  asm volatile("atom.acq_rel.gpu.global.add.u64 %0, [%1], %2;"
               : "=l"(before)
               : "l"(__cvta_generic_to_global(counter)), "l"(amount)
               : "memory");
  return before;
}

THESEUS_INLINE U32 load_relaxed_system(const U32* flag) {
  U32 value;
  asm volatile("ld.relaxed.sys.global.u32 %0, [%1];" : "=r"(value) : "l"(__cvta_generic_to_global(flag)) : "memory");
  return value;
}

THESEUS_INLINE U32 load_acquire_system(const U32* flag) {
  U32 value;
  asm volatile("ld.acquire.sys.global.u32 %0, [%1];" : "=r"(value) : "l"(__cvta_generic_to_global(flag)) : "memory");
  return value;
}

THESEUS_INLINE U64 load_unfenced(const U64* flag) {
  U64 value;
  asm volatile("ld.relaxed.sys.global.u64 %0, [%1];" : "=l"(value) : "l"(__cvta_generic_to_global(flag)) : "memory");
  return value;
}

THESEUS_INLINE void store_unfenced(U64* flag, U64 value) {
  asm volatile("st.relaxed.sys.global.u64 [%0], %1;" ::"l"(__cvta_generic_to_global(flag)), "l"(value) : "memory");
}

THESEUS_INLINE Line load_line(const Line* line) {
  Line value;
  asm volatile("ld.relaxed.sys.global.v2.u64 {%0, %1}, [%2];"
               : "=l"(value.low), "=l"(value.high)
               : "l"(__cvta_generic_to_global(line))
               : "memory");
  return value;
}

THESEUS_INLINE void store_line(Line* line, Line value) {
  asm volatile("st.relaxed.sys.global.v2.u64 [%0], {%1, %2};" ::"l"(__cvta_generic_to_global(line)), "l"(value.low),
               "l"(value.high)
               : "memory");
}

// Among the threads of a TB, between two barriers: any of them may raise it, and none reads it.
THESEUS_INLINE void raise(U32* flag) { asm volatile("st.relaxed.cta.u32 [%0], 1;" ::"l"(flag) : "memory"); }

#else

inline U64 load_acquire_system(const U64* flag) { return __atomic_load_n(flag, __ATOMIC_ACQUIRE); }
inline void store_release_system(U64* flag, U64 value) { __atomic_store_n(flag, value, __ATOMIC_RELEASE); }
inline U64 load_acquire_device(const U64* flag) { return __atomic_load_n(flag, __ATOMIC_ACQUIRE); }
inline void store_release_device(U64* flag, U64 value) { __atomic_store_n(flag, value, __ATOMIC_RELEASE); }
inline U64 add_device(U64* counter, U64 amount) { return __atomic_fetch_add(counter, amount, __ATOMIC_ACQ_REL); }
inline U32 load_acquire_system(const U32* flag) { return __atomic_load_n(flag, __ATOMIC_ACQUIRE); }
inline U32 load_relaxed_system(const U32* flag) { return __atomic_load_n(flag, __ATOMIC_RELAXED); }
// On a GPU the end of a kernel orders what earlier ones did with a slot. ThreadSanitizer needs it on the flag.
inline U64 load_unfenced(const U64* flag) { return __atomic_load_n(flag, __ATOMIC_ACQUIRE); }
inline void store_unfenced(U64* flag, U64 value) { __atomic_store_n(flag, value, __ATOMIC_RELEASE); }
inline Line load_line(const Line* line) {
  return {__atomic_load_n(&line->low, __ATOMIC_RELAXED), __atomic_load_n(&line->high, __ATOMIC_RELAXED)};
}
inline void store_line(Line* line, Line value) {
  __atomic_store_n(&line->low, value.low, __ATOMIC_RELAXED);
  __atomic_store_n(&line->high, value.high, __ATOMIC_RELAXED);
}
inline void raise(U32* flag) { __atomic_store_n(flag, 1u, __ATOMIC_RELAXED); }

#endif

// The flags of a connection.
//
// posted (sender to receiver, Simple). Release: the slot's data is written before the word that announces it. Acquire:
// the slot is read only after that word.
THESEUS_INLINE void store_posted(U64* word, U64 value) { store_release_system(word, value); }

// taken (receiver to sender, Simple). Release: all reads of the slot precede the counter's update. Acquire: the slot is
// written again only after that update.
THESEUS_INLINE void store_taken(U64* counter, U64 value) { store_release_system(counter, value); }

// Either of the two.
THESEUS_INLINE U64 load_of_link(const U64* flag) { return load_acquire_system(flag); }
THESEUS_INLINE void store_of_link(U64* flag, U64 value) { store_release_system(flag, value); }

// finished (TB to TB of a launch). Release: what a step wrote to Output or Scratch, and what it read there, is
// done before it counts as finished. Acquire: a TB that waits for it touches those places only after.
THESEUS_INLINE U64 load_finished(const U64* counter) { return load_acquire_device(counter); }
THESEUS_INLINE void store_finished(U64* counter, U64 value) { store_release_device(counter, value); }

// LL needs no fence. Each word of a line is data and flag together, so it orders itself. `taken` is unfenced too: a
// thread passes the barrier before it only once its loads of the lines have returned. The abort, fault and `failed`
// words protect no data. A query is acquired, so that later polls see all that a departed rank wrote.

}  // namespace theseus::device
