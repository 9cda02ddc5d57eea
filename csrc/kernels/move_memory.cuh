// The moves of a step in the Simple protocol. Data moves in 16-byte vectors for any count and any alignment, many of
// them in flight at once to cover the latency of memory. A warp has one tile of one move at a time.
//
// Where an operand is not aligned, the vectors follow the alignment of the target, and each is made of two aligned
// loads. Slots are always aligned, so such a move first writes its local target, and then sends from there.
//
// A target may lie exactly where a source does: each thread has read an element before it writes it.
#pragma once

#include "kernels/arithmetic.cuh"
#include "kernels/flags.cuh"
#include "kernels/frame.cuh"

namespace theseus::device {

// The vectors of one thread are this far apart, so that a warp's accesses are contiguous.
inline constexpr U32 kWarpBytes = kWarpThreads * kVectorBytes;

enum class Pass : U8 {
  Aligned,  // all operands are
  Keep,     // to the local target; to the slots if there is none
  Forward,  // from the local target to the slots
};

// What a pass does for a move. Bytes [head, tail) move as vectors, the fewer than 32 on each side in parts of 8.
struct Route {
  const Place* from;
  const Place* to;
  U32 sources;
  U32 targets;  // 0: nothing
  U32 scaled;   // 1 + the source that is scaled; 0: none
  U32 head;
  U32 tail;
  U32 bytes;
};
inline constexpr U32 kEdgeParts = 2 * kVectorBytes / kLineData;

// What to add to an address in Input or Output for each peer to read it; null if it has to be copied.
THESEUS_INLINE const U64* views_of(const Request& request, Space lent) {
  if (lent == Space::Input) return request.scaling == Scaling::None ? request.input_views : nullptr;
  return lent == Space::Output ? request.output_views : nullptr;
}

THESEUS_INLINE Route route_of(const Request& request, const Frame& frame, const Move& move, const Window& window,
                              Pass pass) {
  Route route;
  route.from = frame.place + move.first;
  route.to = route.from + move.sources;
  route.sources = move.sources;
  route.scaled = request.scaling == Scaling::None ? 0 : move.input;
  route.bytes = bytes_of(request, window, move);
  const U32 sends = views_of(request, move.lent) != nullptr ? 0 : move.sends;
  // A call in place need not copy what lies there already.
  const bool in_place =
      move.keeps != 0 && move.sources == 1 && route.scaled == 0 && route.from->address == route.to->address;
  const U32 keeps = in_place ? 0 : move.keeps;
  if (in_place) ++route.to;
  route.targets = pass == Pass::Aligned ? keeps + sends : keeps != 0 ? 1 : sends;
  if (pass == Pass::Forward) {
    route.from = route.to++;
    route.sources = 1;
    route.scaled = 0;
    route.targets = keeps != 0 ? sends : 0;
  }
  // A shifted load reads up to 15 bytes on either side, which must still be the move's own.
  const U32 margin = pass == Pass::Aligned || route.targets == 0 ? 0 : kVectorBytes;
  const U32 head = margin == 0 ? 0 : margin + (0 - reinterpret_cast<U64>(route.to->address)) % kVectorBytes;
  route.head = head < route.bytes ? head : route.bytes;
  const U32 rest = route.bytes - route.head;
  route.tail = route.head + (rest > margin ? (rest - margin) / kVectorBytes * kVectorBytes : 0);
  return route;
}

// A thread's vectors of one operand, from `at` on and before `end`.
template <bool kShifted, int kUnits>
THESEUS_INLINE void load_units(Vector (&units)[kUnits], const Place& place, U32 at, U32 end) {
  const U32 shift = kShifted ? static_cast<U32>(reinterpret_cast<U64>(place.address + at) % kVectorBytes) : 0;
  const U8* const base = place.address - shift;
  Cursor low = cursor_at(base + at, base + end, kWarpBytes);
  THESEUS_UNROLL
  for (Vector& unit : units) load_vector(unit, low);
  if (shift == 0) return;
  Cursor high = cursor_at(base + kVectorBytes + at, base + kVectorBytes + end, kWarpBytes);
  Vector behind[kUnits];
  THESEUS_UNROLL
  for (Vector& unit : behind) load_vector(unit, high);
  THESEUS_UNROLL
  for (int i = 0; i < kUnits; ++i) units[i] = shifted(units[i], behind[i], shift);
}

template <int kUnits>
THESEUS_INLINE void store_units(const Vector (&units)[kUnits], const Place& place, U32 at, U32 end) {
  const U8* const base = place.address;
  Cursor cursor = cursor_at(base + at, base + end, kWarpBytes);
  THESEUS_UNROLL
  for (const Vector& unit : units) store_vector(unit, cursor);
}

// Any number of sources, one after the other.
template <class Arithmetic, bool kShifted, int kUnits>
THESEUS_INLINE void fold_in_turn(const Request& request, const Frame& frame, const Route& route, U32 at,
                                 Vector (&held)[kUnits]) {
  load_units<kShifted>(held, route.from[0], at, route.tail);
  if (route.scaled == 1) scale<Arithmetic>(request, held, frame.factor);
  THESEUS_ROLL
  for (U32 source = 1; source < route.sources; ++source) {
    Vector next[kUnits];
    load_units<kShifted>(next, route.from[source], at, route.tail);
    if (source + 1 == route.scaled) scale<Arithmetic>(request, next, frame.factor);
    reduce<Arithmetic>(request, held, next);
  }
}

// A known number of sources, all in flight at once.
template <class Arithmetic, int kSources, int kUnits>
THESEUS_INLINE void fold_at_once(const Request& request, const Frame& frame, const Route& route, U32 at,
                                 Vector (&held)[kUnits]) {
  Vector units[kSources][kUnits];
  THESEUS_UNROLL
  for (int source = 0; source < kSources; ++source)
    load_units<false>(units[source], route.from[source], at, route.tail);
  // Through copies. Else the compiler for sm_100 indexes `units` by the scaled source, and so keeps it in local memory.
  THESEUS_UNROLL
  for (int source = 0; source < kSources; ++source) {
    Vector next[kUnits];
    THESEUS_UNROLL
    for (int i = 0; i < kUnits; ++i) next[i] = units[source][i];
    if (source + 1U == route.scaled) scale<Arithmetic>(request, next, frame.factor);
    if (source > 0) {
      reduce<Arithmetic>(request, held, next);
    } else {
      THESEUS_UNROLL
      for (int i = 0; i < kUnits; ++i) held[i] = next[i];
    }
  }
}

// Vectors of each source that a thread has in flight: at most 16 in all, which is half of its registers.
THESEUS_BOTH constexpr int units_of(int sources, bool is_shifted) {
  if (is_shifted) return 4;
  return sources <= 2 ? 8 : 16 / sources;
}

// kSources: of every move; 0: any number, as it must be with kShifted.
template <class Arithmetic, int kSources, bool kShifted>
THESEUS_INLINE void move_vectors(const Request& request, const Frame& frame, const Step& step, const Window& window,
                                 Pass pass) {
  constexpr int kUnits = units_of(kSources, kShifted);
  const U32 items = items_of(step, window.longest, kUnits * kWarpBytes);
  THESEUS_ROLL
  for (U32 item = Tb::thread(); item < items; item += Tb::threads()) {
    const Turn turn = turn_of(step, item);
    const Route route =
        route_of(request, frame, move_of(frame, step, turn.move), window, kShifted ? pass : Pass::Aligned);
    const U32 at = route.head + turn.tile * kUnits * kWarpBytes + turn.lane * kVectorBytes;
    if (route.targets == 0 || at >= route.tail) continue;
    Vector held[kUnits];
    if constexpr (kSources == 0) {
      fold_in_turn<Arithmetic, kShifted>(request, frame, route, at, held);
    } else {
      fold_at_once<Arithmetic, kSources>(request, frame, route, at, held);
    }
    THESEUS_ROLL
    for (U32 target = 0; target < route.targets; ++target) store_units(held, route.to[target], at, route.tail);
  }
}

template <class Arithmetic>
THESEUS_INLINE void move_edges(const Request& request, const Frame& frame, const Step& step, const Window& window,
                               Pass pass) {
  THESEUS_ROLL
  for (U32 item = Tb::thread(); item < step.moves * 2 * kEdgeParts; item += Tb::threads()) {
    const Route route = route_of(request, frame, move_of(frame, step, item / (2 * kEdgeParts)), window, pass);
    const bool is_head = item / kEdgeParts % 2 == 0;
    const U32 at = (is_head ? 0 : route.tail) + item % kEdgeParts * kLineData;
    const U32 end = is_head ? route.head : route.bytes;
    if (route.targets == 0 || at >= end) continue;
    LinePack held[1] = {};
    THESEUS_ROLL
    for (U32 source = 0; source < route.sources; ++source) {
      LinePack next[1] = {load_part(route.from[source].address + at, end - at)};
      if (source + 1 == route.scaled) scale<Arithmetic>(request, next, frame.factor);
      if (source == 0) {
        held[0] = next[0];
      } else {
        reduce<Arithmetic>(request, held, next);
      }
    }
    THESEUS_ROLL
    for (U32 target = 0; target < route.targets; ++target) store_part(held[0], route.to[target].address + at, end - at);
  }
}

// Sources: a Widths, whose loops serve aligned operands and inlined arithmetic. One narrower loop serves the rest.
template <class Arithmetic, class Sources>
THESEUS_INLINE void move_memory(const Request& request, Frame& frame, const Step& step, const Window& window) {
  using Inlined = typename Arithmetic::Inlined;
  Pass pass = frame.skewed == 0 && Inlined::serves(request) ? Pass::Aligned : Pass::Keep;
  THESEUS_ROLL
  for (;;) {
    if (pass == Pass::Aligned) {
      Sources::template move<Inlined, Protocol::Simple>(request, frame, step, window);
      if ((window.longest | window.shortest) % kVectorBytes == 0) return;
    } else {
      move_vectors<Arithmetic, 0, true>(request, frame, step, window, pass);
    }
    move_edges<Arithmetic>(request, frame, step, window, pass);
    if (pass != Pass::Keep || step.forwards == 0) return;
    Tb::barrier();
    pass = Pass::Forward;
  }
}

}  // namespace theseus::device
