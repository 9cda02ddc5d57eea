// What the threads of a TB share while they run a request.
#pragma once

#include "kernels/block.cuh"

namespace theseus::device {

// Larger programs, and further links, are read where they lie.
inline constexpr U32 kCachedProgramBytes = 8192;
inline constexpr U32 kCachedLinks = 64;

// Where an operand is in this micro-batch: local memory, a slot, or the lines of an LL slot behind their header.
struct alignas(kVectorBytes) Place {
  U8* address;
  U32 flag;  // of the lines
  U32 is_lines;
};

// What the end of the step writes for an operand that is a link.
struct alignas(kVectorBytes) Signal {
  U64* flag;  // null: nothing
  U64 value;
};

struct Frame {
  // By operand of the step. One thread writes both before the step's first barrier; only it reads the signal.
  Place place[kMaxStepOperands];
  Signal signal[kMaxStepOperands];
  // Copies, made at entry, since every acquire empties the L1 cache.
  Link links[kCachedLinks];
  alignas(kVectorBytes) U8 program[kCachedProgramBytes];
  Block block;
  const U8* body;  // of the TB's program: `program`, or global memory
  U64 launched;    // number of the request, as it stands above the finished steps (Progress)
  U64 factor;      // that scales Input, repeated for all elements of the word
  U32 slice;
  U32 failed;  // an earlier request has
  // Raised by any thread and never lowered. The first two change only before a step's first barrier, the third only
  // between its barriers.
  U32 stop;    // the request has failed or was aborted
  U32 skewed;  // an operand of this request was not aligned to a vector
  U32 broken;  // a thread gave up waiting for a line
};

// The part of every chunk that a TB has in one micro-batch.
struct Window {
  U64 offset;  // in the chunk
  U32 micro_batch;
  U32 longest;   // bytes, in the longest chunks: the length of every message
  U32 shortest;  // in the others
};

THESEUS_INLINE Window window_of(const Request& request, U32 slice, U32 micro_batch) {
  const U64 offset = (static_cast<U64>(micro_batch) * request.slices + slice) * request.piece;
  const auto part_of = [&](U64 chunk) {
    const U64 left = chunk > offset ? chunk - offset : 0;
    return left < request.piece ? static_cast<U32>(left) : request.piece;
  };
  return {offset, micro_batch, part_of(request.chunk_bytes + (request.longer > 0 ? request.element : 0)),
          part_of(request.chunk_bytes)};
}

THESEUS_INLINE Move move_of(const Frame& frame, const Step& step, U32 index) {
  return reinterpret_cast<const Move*>(frame.body + frame.block.moves_at)[step.first_move + index];
}

// Piece 0 is always among the longest.
THESEUS_INLINE U32 bytes_of(const Request& request, const Window& window, const Move& move) {
  return move.piece < request.longer ? window.longest : window.shortest;
}

// The threads of a TB deal a step's work among themselves in turns of one warp, each turn for the next move, so that
// all links of the step are busy at once. Any number of threads will do.
inline constexpr U32 kWarpThreads = 32;
struct Turn {
  U32 move;
  U32 tile;  // counts within the move
  U32 lane;
};
THESEUS_INLINE U32 items_of(const Step& step, U32 bytes, U32 tile_bytes) {
  return (bytes + tile_bytes - 1) / tile_bytes * step.moves * kWarpThreads;
}
THESEUS_INLINE Turn turn_of(const Step& step, U32 item) {
  const U32 turn = item / kWarpThreads;
  return {turn % step.moves, turn / step.moves, item % kWarpThreads};
}

}  // namespace theseus::device
