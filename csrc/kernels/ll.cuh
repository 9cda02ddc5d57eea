// The LL protocol: messages as lines of 8 bytes of data with a flag beside each half (kernel_abi.h), so that data needs
// no announcement and waits for nothing but itself. Half of the bandwidth for the shortest way: for small messages.
//
// The first line of a message is its header: length and tag.
#pragma once

#include "kernels/accesses.cuh"
#include "kernels/flags.cuh"

namespace theseus::device {

// Whether it is time to give up; asked now and then, as the word lies in host memory. Above its low byte, `turns` keeps
// the word as it last was.
THESEUS_INLINE bool gives_up(U32& turns, const U32* abort) {
  THESEUS_PAUSE();
  if ((++turns & 255u) != 0) return false;
  turns = load_relaxed_system(abort) == 0 ? 0 : load_acquire_system(abort) << 8;
  return (turns & kAborted << 8) != 0;
}

// After a poll that has failed. Each query has another hash, so that no report hides another for good.
THESEUS_INLINE void report_wait(U32 turns, const U32* abort, const void* awaited) {
  if ((turns & 255u) != 255u || turns == 255u) return;
  const U64 address = reinterpret_cast<U64>(awaited);
  auto* const reports = reinterpret_cast<WaitReports*>(const_cast<U32*>(abort));
  const U32 query = turns >> 8;
  const U32 hash = static_cast<U32>(address >> 3) * (query + 1) * 0x9e3779b9u >> 24;
  static_assert(sizeof reports->awaited == 256 * sizeof(U64));
  store_unfenced(&reports->awaited[hash], static_cast<U64>(query) << kQueryShift | address);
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
    report_wait(turns, abort, line);
    if (gives_up(turns, abort)) return {received.pack, 1};
  }
}

THESEUS_INLINE void send_line(Line* line, U32 flag, const LinePack& pack) {
  const U64 high = static_cast<U64>(flag) << 32;
  store_line(line, {high | pack.word[0], high | pack.word[1]});
}

}  // namespace theseus::device
