// Folding and marks: an order is shared where there is no room, and never turned round.
#include "priority/classes.h"

#include <gtest/gtest.h>

#include <vector>

#include "priority/marks.h"

namespace theseus {
namespace {

using enum CoflowType;

// All coflows of two iterations.
std::vector<CoflowTag> coflows_of(const PipelineShape& shape) {
  std::vector<CoflowTag> tags;
  for (int iteration = 0; iteration < 2; ++iteration) {
    for (int layer = 0; layer < shape.layers; ++layer) {
      tags.push_back({iteration, -1, layer, Dp});
      for (int micro_batch = 0; micro_batch < shape.micro_batches; ++micro_batch) {
        for (const CoflowType type : {Ep, Pp, Param}) {
          tags.push_back({iteration, micro_batch, layer, type, Pass::Forward});
          tags.push_back({iteration, micro_batch, layer, type, Pass::Backward});
        }
      }
    }
  }
  return tags;
}

void expect_never_inverted(const PipelineShape& shape, int most) {
  const CoflowClasses classes(shape, most);
  EXPECT_LE(classes.count(), most);
  const std::vector<CoflowTag> tags = coflows_of(shape);
  for (const CoflowTag& a : tags) {
    const int of_a = classes.of(coflow_key(a));
    ASSERT_TRUE(of_a >= 0 && of_a < classes.count());
    for (const CoflowTag& b : tags) {
      ASSERT_EQ(in_flight_together(a, b, shape), in_flight_together(b, a, shape));
      if (coflow_key(a) >= coflow_key(b) || !in_flight_together(a, b, shape)) continue;
      ASSERT_LE(of_a, classes.of(coflow_key(b)))
          << "types " << int(a.type) << " and " << int(b.type) << " of micro-batches " << a.micro_batch << " and "
          << b.micro_batch << ", layers " << a.layer << " and " << b.layer;
    }
  }
}

TEST(CoflowClasses, NeverTurnTheOrderRound) {
  for (const PipelineShape& shape : {PipelineShape{1, 1, 1}, PipelineShape{4, 3, 1}, PipelineShape{5, 2, 2},
                                     PipelineShape{6, 4, 4}, PipelineShape{3, 4, 8}}) {
    for (int most = 1; most <= 12; ++most) expect_never_inverted(shape, most);
  }
}

TEST(CoflowClasses, ShareNothingWhereThereAreEnough) {
  const CoflowClasses classes({4, 3, 4}, 7);
  EXPECT_EQ(classes.count(), 7);
  EXPECT_TRUE(classes.shared_micro_batches(100).empty());
  EXPECT_TRUE(classes.shared_layers(100).empty());
}

// In the order that the head of classes.h gives.
TEST(CoflowClasses, GiveUpTheLeastFirst) {
  EXPECT_TRUE(CoflowClasses({8, 4, 4}, 1).all_shared());
  const CoflowClasses two({8, 4, 4}, 2), four({8, 4, 4}, 4), alone({8, 4, 1}, 3);
  EXPECT_LT(two.of(coflow_key({0, 7, 3, Pp})), two.of(coflow_key({0, 7, 0, Dp})));
  EXPECT_EQ(two.shared_micro_batches(100).size(), 18u);  // all that are less than 4 apart
  EXPECT_EQ(four.shared_micro_batches(100),
            (std::vector<std::pair<int, int>>{{0, 1}, {0, 2}, {1, 2}, {3, 4}, {3, 5}, {4, 5}, {6, 7}}));
  EXPECT_EQ(four.shared_layers(100).size(), 6u);
  // Without a pipeline no two micro-batches meet, so that all classes but one are left to layers.
  EXPECT_TRUE(alone.shared_micro_batches(100).empty());
  EXPECT_EQ(alone.shared_layers(100), (std::vector<std::pair<int, int>>{{0, 1}, {2, 3}}));
}

TEST(CoflowClasses, TakeWhatTheShapeDoesNotHave) {
  const CoflowClasses classes({8, 4, 4}, 6);
  EXPECT_EQ(classes.of(coflow_key({0, 99, 3, Pp})), classes.of(coflow_key({0, 7, 3, Pp})));
  EXPECT_EQ(classes.of(coflow_key({0, -1, 99, Dp})), classes.count() - 1);
  EXPECT_LT(classes.of(coflow_key({})), classes.of(coflow_key({0, -1, 0, Dp}))) << "untagged goes before data parallel";
}

// Every coflow of a higher level before every one of a lower, where marks tell the levels apart; else class by class.
void expect_job_first(const Marks& marks, int levels) {
  ASSERT_LE(marks.count(), kMarks);
  EXPECT_EQ(marks.egress_class(levels - 1, 0), 0);
  EXPECT_EQ(marks.egress_class(0, marks.coflow_classes() - 1), marks.count() - 1);
  for (int level = 1; level < levels; ++level) {
    const int lower = marks.egress_class(level - 1, 0), higher = marks.egress_class(level, 0);
    EXPECT_TRUE(higher == lower || higher + marks.coflow_classes() == lower)
        << "levels " << level - 1 << " and " << level;
  }
  for (int egress = 1; egress < marks.count(); ++egress) EXPECT_LT(marks.dscp(egress), marks.dscp(egress - 1));
}

TEST(Marks, PutTheJobBeforeTheCoflow) {
  for (int levels = 1; levels <= 8; ++levels) {
    for (int classes = 1; classes <= 8; ++classes) expect_job_first(Marks(levels, classes), levels);
  }
}

TEST(Marks, AreDividedByNeed) {
  EXPECT_EQ(Marks(1, 8).coflow_classes(), 6);
  EXPECT_EQ(Marks(6, 1).job_bands(), 6);
  EXPECT_EQ(Marks(6, 8).job_bands(), 2);
  EXPECT_EQ(Marks(6, 8).coflow_classes(), 3);
  EXPECT_EQ(Marks(3, 2).count(), 6);
  EXPECT_EQ(Marks(1, 1).dscp(0), 0);
  EXPECT_EQ(Marks(2, 3).dscp(Marks(2, 3).egress_class(1, 0)), 40);
}

}  // namespace
}  // namespace theseus
