#include "compiler/lowering/tree_folds.h"

#include <algorithm>
#include <utility>

#include "schedule/fixed_order.h"

namespace theseus {
namespace {

// Appends the instructions that replace one Fold.
class FoldSplitter {
 public:
  // Scratch from `first_spare` on is free for this TB.
  FoldSplitter(const Instruction& fold, std::span<const int> lowest, int first_spare, std::vector<Instruction>& out)
      : fold_(fold), lowest_(lowest), first_spare_(first_spare), out_(out) {}

  // Returns how many Scratch indices it has used.
  int run() {
    const size_t first = out_.size();
    sum({0, lowest_.size()}, fold_.dst, 0);
    out_[first].dependencies = fold_.dependencies;
    return spares_;
  }

 private:
  struct Operands {
    size_t first, last;
    size_t size() const { return last - first; }
  };

  std::pair<Operands, Operands> sides_of(Operands all) const {
    const size_t middle = all.first + left_in_tree(lowest_.subspan(all.first, all.size()));
    return {{all.first, middle}, {middle, all.last}};
  }
  bool has_local(Operands some) const {
    return std::ranges::count(std::span(fold_.fold).subspan(some.first, some.size()), kLocalOperand) > 0;
  }

  // The operands in an order in which one Fold gives their sum; empty if there is none.
  std::vector<int16_t> chain_of(Operands all) const {
    if (all.size() == 1) return {fold_.fold[all.first]};
    auto [rest, last] = sides_of(all);
    if (last.size() > 1) std::swap(rest, last);
    if (last.size() > 1) return {};
    std::vector<int16_t> chain = chain_of(rest);
    if (!chain.empty()) chain.push_back(fold_.fold[last.first]);
    return chain;
  }

  // Returns where the sum is: in `target`, unless it is the local operand alone. That operand may be the same memory as
  // `target`, so its side comes first.
  Place sum(Operands all, Place target, int spare) {
    if (std::vector<int16_t> chain = chain_of(all); !chain.empty()) {
      if (all.size() == 1 && has_local(all)) return fold_.src;
      emit(Opcode::Fold, has_local(all) ? fold_.src : Place{}, target).fold = std::move(chain);
      return target;
    }
    auto [early, late] = sides_of(all);
    if (has_local(late) || (!has_local(early) && chain_of(late).empty())) std::swap(early, late);
    const Place held = sum(early, target, spare);
    if (std::vector<int16_t> chain = chain_of(late); !chain.empty()) {
      chain.push_back(kLocalOperand);
      emit(Opcode::Fold, held, target).fold = std::move(chain);
      return target;
    }
    // No instruction reads two places and writes a third.
    if (held.buffer != target.buffer || held.index != target.index) emit(Opcode::Copy, held, target);
    spares_ = std::max(spares_, spare + 1);
    emit(Opcode::Reduce, sum(late, {Buffer::Scratch, first_spare_ + spare}, spare + 1), target);
    return target;
  }

  Instruction& emit(Opcode opcode, Place src, Place dst) {
    Instruction& instruction = out_.emplace_back();
    instruction.opcode = opcode;
    instruction.src = src;
    instruction.dst = dst;
    instruction.sub_pipeline = fold_.sub_pipeline;
    return instruction;
  }

  const Instruction& fold_;
  const std::span<const int> lowest_;
  const int first_spare_;
  std::vector<Instruction>& out_;
  int spares_ = 0;
};

}  // namespace

void split_folds(std::span<const TreeFold> folds, RankPlan& part) {
  if (folds.empty()) return;
  std::vector<std::vector<const TreeFold*>> fold_at;  // [tb][step]
  fold_at.reserve(part.thread_blocks.size());
  for (const ThreadBlock& block : part.thread_blocks) fold_at.emplace_back(block.instructions.size());
  for (const TreeFold& fold : folds) fold_at[fold.tb][fold.step] = &fold;
  std::vector<std::vector<int32_t>> ends_at(fold_at.size());  // [tb][step]: the last instruction that it has become
  for (size_t tb = 0; tb < fold_at.size(); ++tb) {
    std::vector<Instruction>& instructions = part.thread_blocks[tb].instructions;
    std::vector<Instruction> split;
    int spares = 0;
    for (size_t step = 0; step < instructions.size(); ++step) {
      if (const TreeFold* fold = fold_at[tb][step]) {
        spares = std::max(spares, FoldSplitter(instructions[step], fold->lowest, part.scratch_chunks, split).run());
      } else {
        split.push_back(std::move(instructions[step]));
      }
      ends_at[tb].push_back(static_cast<int32_t>(split.size()) - 1);
    }
    instructions = std::move(split);
    part.scratch_chunks += spares;
  }
  for (ThreadBlock& block : part.thread_blocks) {
    for (Instruction& instruction : block.instructions) {
      for (Dependency& on : instruction.dependencies) on.step = ends_at[on.tb][on.step];
    }
  }
}

}  // namespace theseus
