#include "compiler/codegen/steps.h"

#include <algorithm>
#include <map>
#include <ranges>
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

  // Going backwards, a cell is live if its value is read later, or is a result. In place, a write to Output also
  // replaces Input, which a correct plan reads no more, so the two need not be told apart as sources.
  void drop_dead_stores(std::vector<PlannedStep>& steps) const {
    std::map<Cell, bool> live;
    for (PlannedStep& step : steps | std::views::reverse) {
      for (PlannedMove& move : step.moves) {
        if (move.target.buffer == Buffer::None) continue;
        bool& is_live = live.try_emplace(cell_of(move.target), move.target.buffer != Buffer::Scratch).first->second;
        if (!std::exchange(is_live, false) && !move.sends.empty()) move.target = move.lent = {};
      }
      for (const PlannedMove& move : step.moves) {
        for (const PlannedSource& source : move.sources) live[cell_of(source.place)] = true;
      }
    }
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

// Scratch holds nothing from one micro-batch to the next, so an index is free after the last step that names it.
void reuse_scratch(std::vector<PlannedStep>& steps) {
  const auto for_each_index = [](PlannedStep& step, const auto& visit) {
    for (PlannedMove& move : step.moves) {
      if (move.target.buffer == Buffer::Scratch) visit(move.target.index);
      for (PlannedSource& source : move.sources) {
        if (source.place.buffer == Buffer::Scratch) visit(source.place.index);
      }
    }
  };
  std::map<int32_t, size_t> last_step;
  for (size_t i = 0; i < steps.size(); ++i) for_each_index(steps[i], [&](int32_t index) { last_step[index] = i; });
  std::map<int32_t, int32_t> renamed;
  std::vector<size_t> busy_until;  // by new index
  for (size_t i = 0; i < steps.size(); ++i) {
    for_each_index(steps[i], [&](int32_t& index) {
      const auto [entry, is_new] = renamed.try_emplace(index);
      if (is_new) {
        const auto free = std::ranges::find_if(busy_until, [i](size_t last) { return last < i; });
        entry->second = static_cast<int32_t>(free - busy_until.begin());
        (free == busy_until.end() ? busy_until.emplace_back() : *free) = last_step[index];
      }
      index = entry->second;
    });
  }
}

}  // namespace

std::vector<PlannedStep> steps_of(const Plan& plan, int rank, const ThreadBlock& block, Fusion kind) {
  const std::vector<Instruction>& instructions = block.instructions;
  const bool fused = kind != Fusion::None;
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
  if (kind == Fusion::BetweenHosts && plan.loop == LoopOrder::MicroBatches) {
    fusion.drop_dead_stores(steps);
    reuse_scratch(steps);
  }
  // Connections are numbered from the next rank upwards, so in this order the ranks do not all begin with one peer.
  for (PlannedStep& step : steps) {
    for (PlannedMove& move : step.moves) std::ranges::sort(move.sends);
    std::ranges::stable_sort(step.moves, {}, &PlannedMove::sends);
  }
  return steps;
}

}  // namespace theseus
