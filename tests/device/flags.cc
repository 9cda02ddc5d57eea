// Two ranks pass data round, an OS thread for each CUDA thread: small and plain, so that ThreadSanitizer sees every
// flag at work. Compiled and run by test_flags.py, with one flag weakened or none.
//
// Rank 0 sends a value a micro-batch, and reduces what comes back. Rank 1 receives it in one TB and returns it from
// another, which waits for the first; the first waits for the second before it writes scratch again.
#include <cstddef>
#include <cstdio>
#include <initializer_list>

#include "kernels/interpret.cuh"
#include "unit/engines/device_run.h"

using namespace theseus::device;
using theseus::testing::KernelLaunch;

THESEUS_KERNEL(kernel, Request, request) {
  THESEUS_SHARED(Frame, frame);
  Runner<FixedArithmetic<Type::Float32, Reduction::Sum, false>, AnyProtocol, Widths<0>>::run(request, frame, false);
}

namespace {

constexpr U32 kPiece = 24;  // elements
constexpr U32 kRounds = 40;
constexpr U32 kSlots = 2;
constexpr U32 kLines = 13;

struct alignas(16) Channel {
  U8 slots[kSlots * kPiece * 4] = {};
  U64 lines[kSlots * kLines * 2] = {};
  U64 posted[kSlots] = {};
  U64 taken = 0;
  Link end() { return {slots, posted, lines, &taken, 0, 0, kPiece * 4, kSlots, kLines}; }
};

// A TB with one step of one move, on one link.
struct Body {
  Loop loop = {0, 1};
  Step step = {};
  Move move = {};
  Operand operands[3] = {};
  Wait wait = {};

  Body(std::initializer_list<Space> sources, Space target) {
    for (const Space source : sources) operands[move.sources++].space = source;
    move.local = operands[move.sources - 1].space == Space::Arriving ? 0 : move.sources;
    operands[move.sources].space = target;
    (target == Space::Leaving ? move.sends : move.keeps) = 1;
    step.operands = move.sources + 1;
    step.moves = 1;
  }
  Body& after(U32 block, U32 distance) {
    wait = {block, distance, 0, 1, 1};
    step.waits = step.awaited = 1;
    return *this;
  }
};

struct Program {
  Block blocks[2] = {};
  Body bodies[2];

  Program(const Body& first, const Body& second) : bodies{first, second} {
    for (U32 tb = 0; tb < 2; ++tb) {
      blocks[tb] = {static_cast<U32>(offsetof(Program, bodies) + tb * sizeof(Body)),
                    sizeof(Body),
                    1,
                    offsetof(Body, step),
                    offsetof(Body, move),
                    offsetof(Body, operands),
                    offsetof(Body, wait),
                    0};
    }
  }
};

struct alignas(16) Rank {
  float input[kPiece * kRounds] = {};
  float output[kPiece * kRounds] = {};
  U8 scratch[kPiece * 4] = {};
  U64 finished[2 * kFinishedStride] = {};
  Progress progress = {0, 0, finished, 0};
  U32 abort = 0;
  U64 fault = 0;
  Link ends[2];
  Link* links[2] = {&ends[0], &ends[1]};

  Request request(const Program& program, Protocol protocol) {
    Request request = {};
    request.input = input;
    request.output = output;
    request.scratch = scratch;
    request.program = program.blocks;
    request.links = links;
    request.progress = &progress;
    request.abort = &abort;
    request.fault = &fault;
    request.block_bytes = request.chunk_bytes = sizeof input;
    request.piece = kPiece * 4;
    request.micro_batches = kRounds;
    request.element = 4;
    request.blocks = 2;
    request.slices = request.links_per_block = request.waits = 1;
    request.scratch_stride = kPiece * 4;
    request.type = Type::Float32;
    request.protocol = protocol;
    return request;
  }
};

}  // namespace

int main() {
  Channel there, back;
  Rank ranks[2];
  const Program first({{Space::Input}, Space::Leaving}, {{Space::Arriving, Space::Input}, Space::Output});
  const Program second(Body({Space::Arriving}, Space::Scratch).after(1, 1),
                       Body({Space::Scratch}, Space::Leaving).after(0, 0));
  ranks[0].ends[0] = ranks[1].ends[0] = there.end();
  ranks[0].ends[1] = ranks[1].ends[1] = back.end();
  for (U32 i = 0; i < kPiece * kRounds; ++i) ranks[0].input[i] = static_cast<float>(i);
  for (const Protocol protocol : {Protocol::Simple, Protocol::LL, Protocol::Simple}) {
    const Request requests[2] = {ranks[0].request(first, protocol), ranks[1].request(second, protocol)};
    theseus::testing::run_in_threads(
        {KernelLaunch{kernel, &requests[0], 2, 2}, KernelLaunch{kernel, &requests[1], 2, 2}});
    for (U32 i = 0; i < kPiece * kRounds; ++i) {
      if (ranks[0].output[i] != 2.0f * static_cast<float>(i)) return std::puts("wrong result"), 1;
      ranks[0].output[i] = 0;
    }
  }
  return 0;
}
