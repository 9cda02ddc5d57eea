// One rank's schedule as straight code. Its steps and moves are template arguments, so nothing is fetched or decoded
// but the operands: which chunk, and which link. All chunks must be equally long and, in the Simple protocol, aligned.
#pragma once

#include "kernels/move_lines.cuh"
#include "kernels/move_memory.cuh"
#include "kernels/step.cuh"

namespace theseus::device {

// kCount equal moves of a step, whose operands begin at kFirst. The other arguments are members of Move.
template <U32 kFirst, U32 kCount, U8 kSources, U8 kKeeps, U8 kSends, U8 kLocal, U8 kInput, int kLent>
struct Moves {
  // `dealt`: the items of the step's earlier moves, behind which these go to the threads.
  template <class Arithmetic, Protocol kProtocol>
  THESEUS_INLINE static void run(const Request& request, Frame& frame, U32 bytes, U32& dealt) {
    const bool sends = kProtocol == Protocol::LL || views_of(request, static_cast<Space>(kLent)) == nullptr;
    if (kKeeps == 0 && !sends) return;
    constexpr U32 kTileBytes = kProtocol == Protocol::LL ? kWarpThreads * kLineData : kUnits * kWarpBytes;
    const U32 items = (bytes + kTileBytes - 1) / kTileBytes * (kCount * kWarpThreads);
    const U32 start =
        kFirst == 0 ? Tb::thread() : (Tb::thread() + Tb::threads() - dealt % Tb::threads()) % Tb::threads();
    dealt += items;
    THESEUS_ROLL
    for (U32 item = start; item < items; item += Tb::threads()) {
      const U32 turn = item / kWarpThreads, lane = item % kWarpThreads;
      const U32 first = kFirst + turn % kCount * (kSources + kKeeps + kSends), tile = turn / kCount * kTileBytes;
      if constexpr (kProtocol == Protocol::LL) {
        const Move move{static_cast<U8>(first), kSources, kKeeps, kSends, kLocal, kInput, Space::None, 0};
        const U32 at = tile + lane * kLineData;
        if (at < bytes && !move_line<Arithmetic, kSources>(request, frame, move, at, bytes))
          return raise(&frame.broken);
      } else if (tile + kTileBytes <= bytes) {
        move_tile<Arithmetic, true>(request, frame, frame.place + first, tile + lane * kVectorBytes, bytes, sends);
      } else if (tile + lane * kVectorBytes < bytes) {
        move_tile<Arithmetic, false>(request, frame, frame.place + first, tile + lane * kVectorBytes, bytes, sends);
      }
    }
  }

 private:
  // The ranks of a host and a message from afar are loaded at once, and wider folds in groups.
  static constexpr int kAtOnce = kSources <= kMaxUnrolledSources + 1 ? kSources : kMaxUnrolledSources;
  static constexpr int kUnits = kSources == 1 ? 16 : units_of(kAtOnce, false);

  // kWhole: the tile ends before `end`, so its accesses need no bounds.
  template <class Arithmetic, bool kWhole>
  THESEUS_INLINE static void move_tile(const Request& request, const Frame& frame, const Place* places, U32 at, U32 end,
                                       bool sends) {
    const bool scales = kInput != 0 && request.scaling != Scaling::None;
    // A call in place need not copy what lies there already.
    const bool keeps =
        kKeeps != 0 && !(kSources == 1 && kLocal == 1 && !scales && places[0].address == places[1].address);
    if (!keeps && (kSends == 0 || !sends)) return;
    Vector held[kUnits];
    THESEUS_UNROLL
    for (int first = 0; first < kSources; first += kAtOnce) {
      Vector units[kAtOnce][kUnits];
      THESEUS_UNROLL
      for (int i = 0; i < kAtOnce && first + i < kSources; ++i) {
        if constexpr (kWhole) {
          load_vectors<kWarpBytes>(units[i], places[first + i].address + at);
        } else {
          load_units<false>(units[i], places[first + i], at, end);
        }
      }
      THESEUS_UNROLL
      for (int i = 0; i < kAtOnce && first + i < kSources; ++i) {
        if (first + i + 1 == kInput && scales) scale<Arithmetic>(request, units[i], frame.factor);
        if (first + i > 0) reduce<Arithmetic>(request, held, units[i]);
        THESEUS_UNROLL
        for (int unit = 0; first + i == 0 && unit < kUnits; ++unit) held[unit] = units[0][unit];
      }
    }
    THESEUS_UNROLL
    for (int target = 0; target < kKeeps + kSends; ++target) {
      if (!(target < kKeeps ? keeps : sends)) continue;
      if constexpr (kWhole) {
        store_vectors<kWarpBytes>(held, places[kSources + target].address + at);
      } else {
        store_units(held, places[kSources + target], at, end);
      }
    }
  }
};

// kCount steps in a row with the same Moves, and kOperands each. Those of the first begin at kFirst in the program.
template <U32 kFirst, U32 kCount, U8 kOperands, class... AllMoves>
struct Steps {
  // False: the request has failed.
  template <class Arithmetic, Protocol kProtocol>
  THESEUS_INLINE static bool run(const Request& request, Frame& frame, const Window& window) {
    constexpr bool kLowLatency = kProtocol == Protocol::LL;
    Step step = {};
    step.operands = kOperands;
    THESEUS_ROLL
    for (U32 done = 0; done < kCount; ++done) {
      step.first_operand = kFirst + done * kOperands;
      open_step(request, frame, step, window, kLowLatency);
      Tb::barrier();
      if ((frame.stop | frame.skewed) != 0) return false;
      [[maybe_unused]] U32 dealt = 0;
      (AllMoves::template run<Arithmetic, kProtocol>(request, frame, window.longest, dealt), ...);
      Tb::barrier();
      if (kLowLatency && frame.broken != 0) return false;
      close_step(frame, step, kLowLatency);
    }
    return true;
  }
};

template <class... AllSteps>
struct Straight {
  static constexpr bool kIsStraight = true;

  // False: the request has failed.
  template <class Arithmetic, Protocol kProtocol>
  THESEUS_INLINE static bool run(const Request& request, Frame& frame) {
    bool fits = is_regular(request);
    THESEUS_ROLL
    for (U32 micro_batch = 0; fits && micro_batch < request.micro_batches; ++micro_batch) {
      const Window window = window_of(request, frame.slice, micro_batch);
      if ((AllSteps::template run<Arithmetic, kProtocol>(request, frame, window) && ...)) continue;
      if (frame.skewed == 0) return false;
      fits = false;
    }
    if (!fits && Tb::leads()) report(request, frame, Fault::WrongKernel, kNoLink, 0);
    return fits;
  }
};

}  // namespace theseus::device
