// What the code generator makes of plans: steps, launch shapes and kernel texts. That these compute the right thing is
// tested where they run (tests/unit/engines/device_*_test.cc).
#include "compiler/codegen/kernel_text.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <set>
#include <string>

#include "compiler/algorithms/registry.h"
#include "compiler/codegen/launch_shape.h"
#include "compiler/compile.h"

namespace theseus {
namespace {

Plan sliced_plan(const char* algorithm, Collective collective, int ranks) {
  const Topology topology = single_host(ranks);
  Result<Algorithm> built = build(algorithm, collective, topology);
  EXPECT_TRUE(built.ok()) << built.status().message();
  Result<Plan> plan = compile(*built, topology, kSlicedPlans);
  EXPECT_TRUE(plan.ok()) << plan.status().message();
  return std::move(*plan);
}

FlatProgram fused(const Plan& plan, size_t rank) { return flatten(plan, plan.rank_plans[rank], /*fused=*/true); }

// Of each step: moves x sources > local targets + sends, and a star if it lends.
std::string steps_in(const FlatProgram& program) {
  std::string text;
  for (const FlatBlock& block : program.blocks) {
    for (const device::Step& step : block.steps) {
      const device::Move& move = block.moves[step.first_move + step.moves - 1];
      text += (text.empty() ? "" : " ") + std::to_string(step.moves) + "x" + std::to_string(step.sources) + ">" +
              std::to_string(move.keeps) + "+" + std::to_string(move.sends) +
              (move.lent == device::Space::None ? "" : "*");
    }
  }
  return text;
}

TEST(FusedSteps, DirectAlgorithmsServeAllLinksAtOnce) {
  for (size_t rank = 0; rank < 8; ++rank) {
    EXPECT_EQ(steps_in(fused(sliced_plan("direct", Collective::AllReduce, 8), rank)), "7x1>0+1* 1x8>1+7* 7x1>1+0");
    EXPECT_EQ(steps_in(fused(sliced_plan("direct", Collective::AllGather, 8), rank)), "1x1>1+7* 7x1>1+0");
    EXPECT_EQ(steps_in(fused(sliced_plan("direct", Collective::ReduceScatter, 8), rank)), "7x1>0+1* 1x8>1+0");
    EXPECT_EQ(steps_in(fused(sliced_plan("direct", Collective::AllToAll, 8), rank)), "8x1>0+1* 7x1>1+0");
  }
}

// In place, the fold overwrites the input while peers may still be reading it.
TEST(FusedSteps, OneShotLendsNothing) {
  EXPECT_EQ(steps_in(fused(sliced_plan("one_shot", Collective::AllReduce, 8), 3)), "1x1>0+7 1x8>1+0");
}

TEST(FusedSteps, ARingPassesOnWhatItReceives) {
  EXPECT_EQ(steps_in(fused(sliced_plan("ring", Collective::AllReduce, 3), 1)),
            "1x1>0+1* 1x2>1+1* 1x2>1+1* 1x1>1+1* 1x1>1+0");
}

TEST(FusedSteps, StayWithinTheFrame) {
  const Plan plan = sliced_plan("direct", Collective::AllToAll, 72);
  const FlatProgram program = fused(plan, 0);
  EXPECT_EQ(program.blocks.at(0).moves.size(), 143u);
  for (const device::Step& step : program.blocks.at(0).steps) EXPECT_LE(step.operands, device::kMaxStepOperands);
}

TEST(LaunchShapes, CoverTheChunkInAlignedAndEvenSlices) {
  const Plan plan = sliced_plan("direct", Collective::AllReduce, 8);
  for (size_t count = 1; count < size_t{1} << 32; count += count / 7 + 1) {
    const LaunchShape shape = launch_shape(plan, count, 2, {.slices = 24});
    const size_t longest = (count + 7) / 8 * 2;
    const size_t pieces = size_t{shape.slices} * shape.micro_batches;
    ASSERT_EQ(shape.piece % device::kVectorBytes, 0u);
    ASSERT_LE(shape.piece, shape.protocol == device::Protocol::LL ? 8u << 10 : 128u << 10);
    ASSERT_LE(shape.slices, 24u);
    ASSERT_GE(pieces * shape.piece, longest);
    ASSERT_LT((pieces - shape.slices) * shape.piece, longest);
    if (count * 2 < 1 << 20) continue;
    const size_t busiest = size_t{shape.piece} * shape.micro_batches;
    EXPECT_LE(static_cast<double>(busiest * shape.slices), 1.1 * static_cast<double>(longest)) << count;
  }
}

TEST(LaunchShapes, SmallRequestsUseLowLatencyOnSeveralBlocks) {
  const Plan plan = sliced_plan("direct", Collective::AllReduce, 8);
  const LaunchShape small = launch_shape(plan, 32 << 10, 1, {.slices = 24});
  EXPECT_EQ(small.protocol, device::Protocol::LL);
  EXPECT_EQ(small.slices, 7u);
  EXPECT_EQ(launch_shape(plan, 8, 1, {.slices = 24}).slices, 1u);
  EXPECT_EQ(launch_shape(plan, 8, 1, {.slices = 24, .ll_bytes = 0}).protocol, device::Protocol::Simple);
  const LaunchShape large = launch_shape(plan, 64 << 20, 1, {.slices = 24});
  EXPECT_EQ(large.protocol, device::Protocol::Simple);
  EXPECT_EQ(large.slices, 24u);
}

TEST(LaunchShapes, SpareTheProxyShortMessages) {
  Plan plan;
  plan.ranks = 32;
  const auto slices_of = [&](size_t bytes) {
    return launch_shape(plan, bytes, 1, {.slices = 24, .slot_bytes = 256 << 10, .ll_bytes = 0}).slices;
  };
  EXPECT_EQ(slices_of(64 << 10), 24u);
  plan.most_far_connections = 2;
  EXPECT_EQ(slices_of(64 << 10), 4u);
  EXPECT_EQ(slices_of(1 << 20), 16u);
  EXPECT_EQ(slices_of(2 << 20), 24u);
}

// An image on disk is found by its text, which must not miss anything that the kernel depends on.
TEST(KernelText, DiffersWhereKernelsDo) {
  const Plan plan = sliced_plan("direct", Collective::AllReduce, 3);
  std::set<std::string> texts;
  size_t count = 0;
  const auto add = [&](const FlatProgram& program, const PlanKernel& kernel) {
    texts.insert(plan_text(specialisation_of(program, kernel)).text);
    ++count;
  };
  for (const DataType type : {DataType::Float32, DataType::Float8e4m3}) {
    for (const RedOp op : {RedOp::Sum, RedOp::Min}) {
      for (const auto protocol : {device::Protocol::Simple, device::Protocol::LL}) {
        for (const bool scales : {false, true}) add(fused(plan, 0), {type, op, protocol, scales});
      }
    }
  }
  add(fused(sliced_plan("direct", Collective::AllReduce, 4), 0), {});
  add(fused(sliced_plan("direct", Collective::AllReduce, 9), 0), {});
  EXPECT_EQ(texts.size(), count);
}

TEST(KernelText, IsSharedByRanksAndPlansWithEqualWidths) {
  const std::string text = specialisation_of(fused(sliced_plan("direct", Collective::AllReduce, 8), 0), {});
  EXPECT_TRUE(text.ends_with("Widths<8, 1>")) << text;
  EXPECT_EQ(specialisation_of(fused(sliced_plan("direct", Collective::ReduceScatter, 8), 5), {}), text);
}

TEST(KernelText, IsStraightCodeOfOneLengthForAnyRing) {
  const auto steps_of_ring = [](int ranks) {
    const std::string text =
        specialisation_of(fused(sliced_plan("ring", Collective::AllReduce, ranks), 1), {.regular = true});
    EXPECT_NE(text.find("Straight<Steps<0, 1, 2, Moves<0, 1, 1, 0, 1,"), std::string::npos) << text;
    return std::ranges::count(text, '<');
  };
  EXPECT_EQ(steps_of_ring(4), steps_of_ring(32));
  const FlatProgram wide = fused(sliced_plan("direct", Collective::AllReduce, 40), 0);
  EXPECT_EQ(specialisation_of(wide, {.regular = true}), specialisation_of(wide, {}));
}

// The compiler of device code finds every header by the name that it is included by.
TEST(KernelText, BringsItsHeaders) {
  const KernelText text = interpreter_text();
  std::set<std::string> names;
  for (const auto& [name, header] : text.headers) names.insert(name);
  EXPECT_EQ(names.size(), text.headers.size());
  for (const auto& [name, header] : text.headers) {
    for (size_t at = 0; (at = header.find("#include \"", at)) != std::string::npos; ++at) {
      const size_t begin = at + 10;
      const std::string included = header.substr(begin, header.find('"', begin) - begin);
      EXPECT_TRUE(names.contains(included) || included == "drivers/cuda/emu_device.h") << name << ": " << included;
    }
  }
}

}  // namespace
}  // namespace theseus
