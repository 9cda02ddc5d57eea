#include "engines/program/early_receives.h"

#include <algorithm>
#include <utility>

#include "schedule/places.h"

namespace theseus {
namespace {

struct ChunkUse {
  int writes = 0;
  int input_reads = 0;
  bool received = false;
};

// Buffers are posted in the order of one thread block, so no other may read the connection.
bool shares_connections(const RankPlan& part) {
  std::vector<const ThreadBlock*> readers(part.connections.size());
  for (const ThreadBlock& block : part.thread_blocks) {
    const auto is_shared = [&](int16_t connection) {
      if (connection < 0) return false;
      const ThreadBlock* const before = std::exchange(readers[static_cast<size_t>(connection)], &block);
      return before != nullptr && before != &block;
    };
    for (const Instruction& instruction : block.instructions) {
      if (is_shared(instruction.recv) || std::ranges::any_of(instruction.fold, is_shared)) return true;
    }
  }
  return false;
}

}  // namespace

std::vector<bool> early_receives(const Plan& plan, const RankPlan& part) {
  if (shares_connections(part)) return {};
  const BufferShape shape = buffer_shape(plan.collective, plan.ranks, plan.root, part.rank);
  std::vector<ChunkUse> uses(static_cast<size_t>(shape.output_blocks) * static_cast<size_t>(plan.chunks_per_block));
  for (const ThreadBlock& block : part.thread_blocks) {
    for (const Instruction& instruction : block.instructions) {
      if (instruction.dst.buffer == Buffer::Output) {
        ChunkUse& use = uses.at(static_cast<size_t>(instruction.dst.index));
        ++use.writes;
        use.received = instruction.opcode == Opcode::Recv || instruction.opcode == Opcode::RecvCopySend;
      }
      if (instruction.src.buffer != Buffer::Input) continue;
      const Place alias =
          in_place_alias(plan.collective, plan.ranks, plan.root, part.rank, plan.chunks_per_block, instruction.src);
      if (alias.buffer == Buffer::Output) ++uses.at(static_cast<size_t>(alias.index)).input_reads;
    }
  }
  std::vector<bool> early(uses.size());
  for (size_t chunk = 0; chunk < uses.size(); ++chunk) {
    const ChunkUse& use = uses[chunk];
    early[chunk] = use.received && use.writes == 1 && use.input_reads <= (is_reducing(plan.collective) ? 1 : 0);
  }
  return early;
}

}  // namespace theseus
