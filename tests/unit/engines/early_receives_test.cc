// Which receives may be written to the output ahead of their turn.
#include "engines/program/early_receives.h"

#include <gtest/gtest.h>

#include <utility>
#include <vector>

namespace theseus::early_test {
namespace {

constexpr Place kInput{Buffer::Input, 0}, kOutput{Buffer::Output, 0};

Instruction step(Opcode opcode, Place src, Place dst) {
  Instruction made;
  made.opcode = opcode;
  (opcode == Opcode::Send ? made.send : made.recv) = opcode == Opcode::Send ? 0 : 1;
  made.src = src;
  made.dst = dst;
  return made;
}

bool is_early(Collective collective, std::vector<ThreadBlock> blocks) {
  Plan plan;
  plan.collective = collective;
  plan.ranks = 2;
  const std::vector<bool> early = early_receives(plan, {0, {{1, true}, {1, false}}, std::move(blocks), 1});
  return !early.empty() && early[0];
}

TEST(EarlyReceives, NeedToBeTheOnlyWriteAndToFollowFromEveryReadOfTheInput) {
  const Instruction send = step(Opcode::Send, kInput, {}), receive = step(Opcode::Recv, {}, kOutput);
  EXPECT_TRUE(is_early(Collective::AllReduce, {{{send}}, {{receive}}}));
  EXPECT_FALSE(is_early(Collective::AllReduce, {{{send, send}}, {{receive}}}));
  EXPECT_FALSE(is_early(Collective::AllReduce, {{{step(Opcode::RecvReduceCopy, kInput, kOutput)}}}));
  EXPECT_FALSE(is_early(Collective::AllReduce, {{{receive, receive}}}));
  EXPECT_TRUE(is_early(Collective::AllGather, {{{receive}}}));
  EXPECT_FALSE(is_early(Collective::AllGather, {{{send}}, {{receive}}}));
}

TEST(EarlyReceives, NeedAConnectionThatOneBlockReads) {
  const Instruction other = step(Opcode::Recv, {}, {Buffer::Scratch, 0}), receive = step(Opcode::Recv, {}, kOutput);
  EXPECT_TRUE(is_early(Collective::AllGather, {{{other, receive}}}));
  EXPECT_FALSE(is_early(Collective::AllGather, {{{other}}, {{receive}}}));
}

}  // namespace
}  // namespace theseus::early_test
