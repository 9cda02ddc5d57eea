// The moves of a step in the LL protocol: a thread has one line of one move at a time.
#pragma once

#include "kernels/arithmetic.cuh"
#include "kernels/frame.cuh"
#include "kernels/ll.cuh"

namespace theseus::device {

// Sources whose lines a thread asks for before it looks at the first.
inline constexpr int kLinesInFlight = 8;

THESEUS_INLINE Line* line_at(const Place& place, U32 at) {
  return reinterpret_cast<Line*>(place.address) + at / kLineData;
}

// The data of a line that was loaded before, or else of the same once it has arrived.
THESEUS_INLINE Received await_line(const Place& place, U32 at, const Line& line, const U32* abort) {
  if (static_cast<U32>(line.low >> 32) != place.flag || static_cast<U32>(line.high >> 32) != place.flag) {
    return receive_line(line_at(place, at), place.flag, abort);
  }
  return {{{static_cast<U32>(line.low), static_cast<U32>(line.high)}}, 0};
}

// Combines the sources at offset `at`, where local ones have `left` bytes. False: the wait was given up.
template <class Arithmetic, int kSources>
THESEUS_INLINE bool fold_lines(const Request& request, const Frame& frame, const Move& move, U32 at, U32 left,
                               LinePack (&held)[1]) {
  constexpr int kAtOnce = kSources > 0 && kSources <= 2 * kLinesInFlight ? kSources : kLinesInFlight;
  const Place* const from = frame.place + move.first;
  const U32 sources = kSources > 0 ? kSources : move.sources;
  const U32 scaled = request.scaling == Scaling::None ? 0 : move.input;
  THESEUS_ROLL
  for (U32 first = 0; first < sources; first += kAtOnce) {
    Line lines[kAtOnce] = {};
    THESEUS_UNROLL
    for (int i = 0; i < kAtOnce; ++i) {
      if (first + i < sources && from[first + i].is_lines != 0) lines[i] = load_line(line_at(from[first + i], at));
    }
    const LinePack own = move.local == 0 ? LinePack{} : load_part(from[move.local - 1].address + at, left);
    THESEUS_UNROLL
    for (int i = 0; i < kAtOnce; ++i) {
      if (first + i >= sources) break;
      const Place place = from[first + i];
      LinePack next[1] = {own};
      if (place.is_lines != 0) {
        const Received received = await_line(place, at, lines[i], request.abort);
        if (received.given_up != 0) return false;
        next[0] = received.pack;
      } else if (i == 0 && first + 1 != move.local) {
        next[0] = load_part(place.address + at, left);
      }
      if (first + i + 1 == scaled) scale<Arithmetic>(request, next, frame.factor);
      if (first + i == 0) {
        held[0] = next[0];
      } else {
        reduce<Arithmetic>(request, held, next);
      }
    }
  }
  return true;
}

// The line at offset `at` of a move of so many `bytes`. False: the wait was given up.
template <class Arithmetic, int kSources>
THESEUS_INLINE bool move_line(const Request& request, const Frame& frame, const Move& move, U32 at, U32 bytes) {
  const U32 left = at < bytes ? bytes - at : 0;
  LinePack held[1] = {};
  if (!fold_lines<Arithmetic, kSources>(request, frame, move, at, left, held)) return false;
  const Place* const to = frame.place + move.first + move.sources;
  THESEUS_ROLL
  for (U32 i = move.keeps; i < move.keeps + move.sends; ++i) send_line(line_at(to[i], at), to[i].flag, held[0]);
  if (move.keeps != 0) store_part(held[0], to[0].address + at, left);
  return true;
}

// kSources: of every move; 0: any number.
template <class Arithmetic, int kSources>
THESEUS_INLINE void move_lines(const Request& request, Frame& frame, const Step& step, const Window& window) {
  const U32 items = items_of(step, window.longest, kWarpThreads * kLineData);
  THESEUS_ROLL
  for (U32 item = Tb::thread(); item < items; item += Tb::threads()) {
    const Turn turn = turn_of(step, item);
    const U32 at = (turn.tile * kWarpThreads + turn.lane) * kLineData;
    if (at >= window.longest) continue;
    const Move move = move_of(frame, step, turn.move);
    if (!move_line<Arithmetic, kSources>(request, frame, move, at, bytes_of(request, window, move)))
      return raise(&frame.broken);
  }
}

}  // namespace theseus::device
