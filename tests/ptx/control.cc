// The instructions that order threads or end them. The TB's scheduler (block.cc) does the waiting.
#include <atomic>
#include <chrono>
#include <map>

#include "ptx/code.h"

namespace ptx {
namespace {

void fence(const Instruction& /*instruction*/, Lanes& /*lanes*/) {
  std::atomic_thread_fence(std::memory_order_seq_cst);
}
void rest(const Instruction& /*instruction*/, Lanes& lanes) { lanes.polled = true; }
void fail(const Instruction& /*instruction*/, Lanes& /*lanes*/) { trap("a kernel ran the instruction trap"); }

void read_clock(const Instruction& instruction, Lanes& lanes) {
  const auto now = std::chrono::nanoseconds(std::chrono::system_clock::now().time_since_epoch()).count();
  lanes.each([&](int lane) { lanes[instruction.operands[0]][lane] = now; });
  lanes.polled = true;
}

enum class Vote : uint8_t { Ballot, Any, All };

template <Vote kVote>
void vote(const Instruction& instruction, Lanes& lanes) {
  Mask ballot = 0;
  lanes.each([&](int lane) { ballot |= static_cast<Mask>(lanes[instruction.operands[1]][lane] & 1) << lane; });
  const Word out = kVote == Vote::Ballot ? ballot : Word{kVote == Vote::Any ? ballot != 0 : ballot == lanes.active};
  lanes.each([&](int lane) { lanes[instruction.operands[0]][lane] = out; });
}

}  // namespace

bool select_control(Instruction& instruction) {
  static const std::map<std::string_view, std::pair<Flow, Instruction::Run>> kForms{
      {"ret", {Flow::Return, nullptr}},
      {"exit", {Flow::Exit, nullptr}},
      {"trap", {Flow::Next, fail}},
      {"read the clock", {Flow::Next, read_clock}},
      {"nanosleep.u32", {Flow::Next, rest}},
      {"membar.cta", {Flow::Next, fence}},
      {"membar.gl", {Flow::Next, fence}},
      {"membar.sys", {Flow::Next, fence}},
      {"fence.acq_rel.cta", {Flow::Next, fence}},
      {"fence.acq_rel.gpu", {Flow::Next, fence}},
      {"fence.acq_rel.sys", {Flow::Next, fence}},
      {"bar.sync", {Flow::Barrier, nullptr}},
      {"barrier.sync", {Flow::Barrier, nullptr}},
      {"barrier.sync.aligned", {Flow::Barrier, nullptr}},
      {"bar.red.or.pred", {Flow::Barrier, nullptr}},
      {"bar.red.popc.u32", {Flow::Barrier, nullptr}},
      {"barrier.red.or.pred", {Flow::Barrier, nullptr}},
      {"barrier.red.or.aligned.pred", {Flow::Barrier, nullptr}},
      {"bar.warp.sync", {Flow::WarpSync, nullptr}},
      {"vote.sync.ballot.b32", {Flow::WarpSync, vote<Vote::Ballot>}},
      {"vote.sync.any.pred", {Flow::WarpSync, vote<Vote::Any>}},
      {"vote.sync.all.pred", {Flow::WarpSync, vote<Vote::All>}},
  };
  const auto found = kForms.find(instruction.opcode);
  if (found == kForms.end()) return false;
  std::tie(instruction.flow, instruction.run) = found->second;
  return true;
}

}  // namespace ptx
