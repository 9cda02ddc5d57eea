// The order of coflows, on the cases of the paper and at its edges.
#include "priority/coflow.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

#include "priority/ageing.h"

namespace theseus {
namespace {

using enum CoflowType;

// Whether the tags stand in the order of their keys, each strictly behind the one before.
bool ordered(const std::vector<CoflowTag>& tags) {
  return std::adjacent_find(tags.begin(), tags.end(), [](const CoflowTag& a, const CoflowTag& b) {
           return coflow_key(a) >= coflow_key(b);
         }) == tags.end();
}

// Hermod, table 1: the micro-batch decides first, then the type, then the layer.
TEST(CoflowKey, OrdersWhatMeetsInsideAnIteration) {
  EXPECT_TRUE(ordered({{0, 1, 5, Pp}, {0, 2, 6, Ep}, {0, 2, 7, Dp}, {0, 2, 8, Dp}}));
  EXPECT_TRUE(ordered({{4, 0, 3, Ep}, {4, 0, 3, Pp}, {4, 1, 3, Ep}, {4, 1, 3, Pp}, {4, 1, 2, Dp}, {4, 1, 3, Dp}}));
}

// The first layer cannot start without its parameters; the second layer's are needed when the first is done.
TEST(CoflowKey, LetsTheNextIterationStartBeforeAllDataParallelTrafficIsDone) {
  EXPECT_TRUE(ordered({{7, 3, 0, Dp}, {8, 0, 0, Ep}, {8, 0, 0, Pp}, {7, 3, 1, Dp}, {8, 0, 1, Ep}, {8, 1, 0, Ep}}));
}

TEST(CoflowKey, TakesTheLayersOfABackwardPassInTheirOrder) {
  EXPECT_TRUE(
      ordered({{0, 2, 7, Ep, Pass::Backward}, {0, 2, 6, Param, Pass::Backward}, {0, 2, 6, Ep, Pass::Backward}}));
  EXPECT_TRUE(ordered({{0, 2, 6, Ep, Pass::Forward}, {0, 2, 7, Param, Pass::Forward}, {0, 2, 9, Ep, Pass::Backward}}));
}

// A tag with fewer fields sorts behind one with more, and before the data-parallel traffic of its iteration.
TEST(CoflowKey, OrdersTagsWithMissingFields) {
  const CoflowTag bound{.iteration = 2, .type = Ep}, untagged{.iteration = 2};
  EXPECT_TRUE(ordered({{2, 5, 9, Pp}, {2, 5, -1, Ep}, bound, untagged, {2, 5, 0, Dp}, {3, 0, 0, Ep}}));
  EXPECT_EQ(coflow_key({}), coflow_key({.iteration = 0}));
}

TEST(CoflowKey, KeepsLargeNumbersInTheirPlaces) {
  const int32_t most = INT32_MAX;
  EXPECT_TRUE(ordered({{most, 0, most, Pp}, {most, most, 0, Pp}, {most, most, most, Pp}, {.iteration = most}}));
  EXPECT_LT(coflow_key({.iteration = most}), coflow_key({most, 0, 0, Dp}));
}

// The short order turns none round that the whole key has between types, and ties the rest.
TEST(CoflowOrder, ByTypeTiesWhatHoldsUpComputations) {
  const auto key = [](const CoflowTag& tag) { return key_in(CoflowOrder::ByType, coflow_key(tag)); };
  EXPECT_EQ(key({3, 0, 7, Ep}), key({3, 5, 0, Pp, Pass::Backward}));
  EXPECT_LT(key({3, 5, 9, Pp}), key({.iteration = 3}));
  EXPECT_LT(key({.iteration = 3}), key({3, 0, 0, Dp}));
  EXPECT_LT(key({3, 0, 0, Dp}), key({4, 0, 0, Ep}));
  EXPECT_LT(key({4, 1, 9, Ep}), key({3, 0, 1, Dp}));
  EXPECT_LT(key({3, 0, 1, Dp}), key({3, 0, 2, Dp}));
  const CoflowTag any{3, 5, 9, Ep};
  EXPECT_EQ(key_in(CoflowOrder::ByMicroBatch, coflow_key(any)), coflow_key(any));
}

TEST(CoflowTag, InnerFieldsWin) {
  const CoflowTag outer{.iteration = 1, .micro_batch = 2, .type = Pp};
  EXPECT_EQ(merged(outer, {.micro_batch = 3, .layer = 4}), (CoflowTag{1, 3, 4, Pp}));
  EXPECT_EQ(merged(outer, {}), outer);
  EXPECT_EQ(merged({}, outer), outer);
}

// What ages in leaves most of a link, however slow, to what is urgent.
TEST(Ageing, TakesAtMostItsPart) {
  const uint64_t data = coflow_key({0, 0, 0, Dp}), gating = coflow_key({0, 0, 0, Ep});
  for (const uint64_t chunk_ns : {uint64_t{0}, uint64_t{10'000}, uint64_t{8'000'000}, uint64_t{1'000'000'000}}) {
    EXPECT_GE(longest_hold_ns(data, chunk_ns), 20 * chunk_ns);
    EXPECT_GE(longest_hold_ns(gating, chunk_ns), 4 * chunk_ns);
    EXPECT_GT(longest_hold_ns(data, chunk_ns), longest_hold_ns(gating, chunk_ns));
  }
  EXPECT_EQ(longest_hold_ns(data, 0), kDataParallelHoldNs);
}

}  // namespace
}  // namespace theseus
