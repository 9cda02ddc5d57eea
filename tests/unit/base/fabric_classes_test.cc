#include "base/rdma/fabric_classes.h"

#include <gtest/gtest.h>

#include <string>

#include "priority/marks.h"

namespace theseus {
namespace {

TEST(FabricClasses, AsManyLevelsAsEntriesGetOneEach) {
  std::string text = "4";
  for (int levels = 2; levels <= kMarks; ++levels) {
    text += "," + std::to_string(4 * levels);
    const FabricClasses table = FabricClasses::parse(text).value();
    const Marks marks(levels, 1);
    for (int level = 0; level < levels; ++level) {
      EXPECT_EQ(table.of(marks.dscp(marks.egress_class(level, 0)), {160, 0}).traffic_class, 4 * (level + 1)) << text;
    }
  }
}

TEST(FabricClasses, TrafficKeepsWhatAnEntryLeavesOut) {
  const FabricClasses table = FabricClasses::parse(" 104, 161:5 ").value();
  EXPECT_EQ(table.of(0, {2, 3}), (FabricClass{106, 3}));
  EXPECT_EQ(table.of(40, {2, 3}), (FabricClass{161, 5}));
}

TEST(FabricClasses, WithoutATableTrafficKeepsItsClass) {
  for (const uint8_t dscp : {0, 40}) EXPECT_EQ(FabricClasses::parse("")->of(dscp, {106, 3}), (FabricClass{106, 3}));
}

TEST(FabricClasses, MalformedTablesAreRefused) {
  for (const char* text : {"106", "1,2,3,4,5,6,7", "0,256", "0,1:16", "0,1:", "0,,1", "0,-1", "low,high", "0,1:2:3"}) {
    EXPECT_FALSE(FabricClasses::parse(text).ok()) << text;
  }
}

}  // namespace
}  // namespace theseus
