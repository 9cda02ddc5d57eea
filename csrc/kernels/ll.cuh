// The LL protocol: messages as lines of 8 bytes of data with a flag beside each half (kernel_abi.h), so that data needs
// no announcement and waits for nothing but itself. Half of the bandwidth for the shortest way: for small messages.
//
// The first line of a message is its header: length and tag.
#pragma once

#include "kernels/accesses.cuh"
#include "kernels/flags.cuh"

namespace theseus::device {

// Whether it is time to give up; asked now and then, as the flag lies in host memory.
THESEUS_INLINE bool gives_up(U32& turns, const U32* abort) {
  THESEUS_PAUSE();
  return (++turns & 255u) == 0 && load_relaxed_system(abort) != 0;
}

struct Received {
  LinePack pack;
  U32 given_up;  // 1: there is no line
};

// Waits for a line of a message. A call, as what waits beside it costs more than the call, and compilers take long over
// loops in loops.
THESEUS_CALL inline Received receive_line(const Line* line, U32 flag, const U32* abort) {
  THESEUS_ROLL
  for (U32 turns = 0;;) {
    const Line value = load_line(line);
    const Received received = {{{static_cast<U32>(value.low), static_cast<U32>(value.high)}}, 0};
    if (static_cast<U32>(value.low >> 32) == flag && static_cast<U32>(value.high >> 32) == flag) return received;
    if (gives_up(turns, abort)) return {received.pack, 1};
  }
}

THESEUS_INLINE void send_line(Line* line, U32 flag, const LinePack& pack) {
  const U64 high = static_cast<U64>(flag) << 32;
  store_line(line, {high | pack.word[0], high | pack.word[1]});
}

}  // namespace theseus::device
