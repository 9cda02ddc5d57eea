#include "compiler/codegen/steps.h"

#include <algorithm>
#include <map>
#include <utility>

#include "kernels/kernel_abi.h"

namespace theseus {
namespace {

bool same_place(const Place& a, const Place& b) { return a.buffer == b.buffer && a.index == b.index; }

// An instruction names what it has to do with, and nothing else (schedule/check.h). The order of its sources matters to
// a Fold alone.
PlannedMove move_of(const Instruction& instruction) {
  PlannedMove move;
  for (const int16_t operand : instruction.fold) {
    move.sources.push_back({operand, operand == kLocalOperand ? instruction.src : Place{}});
  }
  if (instruction.fold.empty()) {
    if (instruction.recv >= 0) move.sources.push_back({instruction.recv, {}});
    if (instruction.src.buffer != Buffer::None) move.sources.push_back({-1, instruction.src});
    if (instruction.opcode == Opcode::Reduce) move.sources.push_back({-1, instruction.dst});
  }
  move.target = instruction.dst;
  if (instruction.send >= 0) move.sends.push_back(instruction.send);
  return move;
}

size_t operands_of(const PlannedMove& move) {
  return move.sources.size() + (move.target.buffer == Buffer::None ? 0 : 1) + move.sends.size();
}

bool receives(const PlannedMove& move) {
  return std::ranges::any_of(move.sources, [](const PlannedSource& source) { return source.connection >= 0; });
}

bool uses(const PlannedMove& move, int16_t connection) {
  return std::ranges::count(move.sends, connection) > 0 ||
         std::ranges::count(move.sources, connection, &PlannedSource::connection) > 0;
}

class StepFusion {
 public:
  StepFusion(const Plan& plan, int rank) : plan_(plan), rank_(rank) {}

  // A receiver reads lent data at some time before the request ends, so the sender must not overwrite it until then.
  // One write is known to come late enough: that of the result of an AllReduce, if the lent message is the only one in
  // which this rank's contribution to the chunk has left.
  std::vector<bool> find_lenders(const std::vector<Instruction>& instructions) const {
    std::map<Cell, std::vector<size_t>> writes, reads;
    for (size_t i = 0; i < instructions.size(); ++i) {
      if (instructions[i].dst.buffer != Buffer::None) writes[cell_of(instructions[i].dst)].push_back(i);
      if (instructions[i].src.buffer != Buffer::None) reads[cell_of(instructions[i].src)].push_back(i);
    }
    std::vector<bool> lends(instructions.size());
    for (size_t i = 0; i < instructions.size(); ++i) {
      if (instructions[i].opcode != Opcode::Send || instructions[i].src.buffer == Buffer::Scratch) continue;
      const Cell cell = cell_of(instructions[i].src);
      const std::vector<size_t>& written = writes[cell];
      const auto later = std::ranges::upper_bound(written, i);
      lends[i] = later == written.end();
      if (plan_.collective != Collective::AllReduce || written.end() - later != 1) continue;
      const auto leaves = [&](size_t read) { return read < *later && instructions[read].send >= 0; };
      lends[i] = instructions[*later].opcode == Opcode::Recv && std::ranges::count_if(reads[cell], leaves) == 1;
    }
    return lends;
  }

  // False: the move needs a new step.
  bool join(PlannedStep& step, const PlannedMove& move) const {
    size_t operands = operands_of(move);
    for (const PlannedMove& other : step.moves) {
      operands += operands_of(other);
      if (shares_link(move, other) || (receives(move) && !other.sends.empty())) return false;
    }
    if (operands > device::kMaxStepOperands) return false;
    const auto extended = std::ranges::find_if(step.moves, [&](const PlannedMove& other) { return has(other, move); });
    if (extended != step.moves.end()) {
      extended->sends.push_back(move.sends.front());
      extended->lent = move.lent;
      return true;
    }
    const auto conflicts = [&](const PlannedMove& other) { return overwrites(move, other) || overwrites(other, move); };
    if (std::ranges::any_of(step.moves, conflicts)) return false;
    step.moves.push_back(move);
    return true;
  }

 private:
  // Equal for two places that are the same memory in a call in place.
  using Cell = std::pair<Buffer, int32_t>;
  Cell cell_of(Place place) const {
    if (place.buffer == Buffer::Input) {
      const Place alias =
          in_place_alias(plan_.collective, plan_.ranks, plan_.root, rank_, plan_.chunks_per_block, place);
      if (alias.buffer != Buffer::None) place = alias;
    }
    return {place.buffer, place.index};
  }

  static bool shares_link(const PlannedMove& move, const PlannedMove& other) {
    const auto used = [&](int16_t connection) { return connection >= 0 && uses(other, connection); };
    return std::ranges::any_of(move.sends, used) || std::ranges::any_of(move.sources, used, &PlannedSource::connection);
  }

  bool overwrites(const PlannedMove& writer, const PlannedMove& other) const {
    if (writer.target.buffer == Buffer::None) return false;
    const auto hit = [&](const Place& place) { return cell_of(place) == cell_of(writer.target); };
    return hit(other.target) || std::ranges::any_of(other.sources, hit, &PlannedSource::place);
  }

  // Whether `send` only sends what `move` has in its registers.
  static bool has(const PlannedMove& move, const PlannedMove& send) {
    if (send.target.buffer != Buffer::None || send.sources.size() != 1 || receives(send)) return false;
    if (!move.sends.empty() && !same_place(move.lent, send.lent)) return false;
    const Place& data = send.sources.front().place;
    return same_place(move.target, data) || (move.sources.size() == 1 && same_place(move.sources.front().place, data));
  }

  const Plan& plan_;
  int rank_;
};

}  // namespace

std::vector<PlannedStep> steps_of(const Plan& plan, int rank, const ThreadBlock& block, bool fused) {
  const std::vector<Instruction>& instructions = block.instructions;
  const StepFusion fusion(plan, rank);
  const std::vector<bool> lends = fused ? fusion.find_lenders(instructions) : std::vector<bool>(instructions.size());
  std::vector<PlannedStep> steps;
  for (size_t i = 0; i < instructions.size(); ++i) {
    const bool begins_loop = i == 0 || (plan.loop == LoopOrder::SubPipelines &&
                                        instructions[i].sub_pipeline != instructions[i - 1].sub_pipeline);
    PlannedMove move = move_of(instructions[i]);
    if (lends[i]) move.lent = instructions[i].src;
    const bool moves = !move.sources.empty();
    if (fused && !begins_loop && (!moves || fusion.join(steps.back(), move))) continue;
    steps.push_back({{}, i, begins_loop});
    if (moves) steps.back().moves.push_back(std::move(move));
  }
  // Connections are numbered from the next rank upwards, so in this order the ranks do not all begin with one peer.
  for (PlannedStep& step : steps) {
    for (PlannedMove& move : step.moves) std::ranges::sort(move.sends);
    std::ranges::stable_sort(step.moves, {}, &PlannedMove::sends);
  }
  return steps;
}

}  // namespace theseus
