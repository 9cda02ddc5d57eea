// The names of the tuner's variants, and the tuning file.
#include <gtest/gtest.h>

#include <map>

#include "compiler/algorithms/registry.h"
#include "compiler/compile.h"
#include "select/tuning/tuning_file.h"

namespace theseus::tuning_test {
namespace {

TEST(Variant, LabelsAreReadBack) {
  const SearchSpace space = search_space(8, 2, 1 << 20, 128 << 10);
  EXPECT_EQ(space.lowerings.size() * space.piece_bytes.size(), 12U);
  for (const Lowering lowering : space.lowerings) {
    for (const uint32_t piece : space.piece_bytes) {
      const Variant variant{"halving_doubling", lowering, piece};
      EXPECT_EQ(parse_variant(label_of(variant)), variant);
    }
  }
  for (const char* wrong :
       {"", "+hpds", "ring+", "ring+32", "ring+32K+hpds", "ring+0K", "ring+99999999K", "ring+fast"}) {
    EXPECT_FALSE(parse_variant(wrong).has_value()) << wrong;
  }
}

TEST(TuningFile, IsReadAsWrittenAndAsEditorsSaveIt) {
  const std::string line = tuning_line({"shape", Collective::AllGather, 4096, {"ring", Lowering::Hpds, 8192}, 2e-6});
  EXPECT_EQ(line, "shape AllGather 4096 ring+hpds+8K 2000\n");
  for (const std::string& text :
       {tuning_header() + line, tuning_header() + tuning_header() + line, "theseus-tuning 1\r# old Mac\r" + line,
        std::string("\xEF\xBB\xBFtheseus-tuning 1\r\n\r\n shape\tall_gather 4096 ring+hpds+8K 2000")}) {
    const Result<std::vector<TunedChoice>> read = parse_tuning(text);
    ASSERT_TRUE(read.ok()) << read.status().message();
    ASSERT_EQ(read->size(), 1U);
    EXPECT_EQ(tuning_line(read->front()), line);
  }
}

TEST(TuningFile, FaultsAreNamedByLine) {
  const std::map<std::string, std::string> cases = {
      {"[tuning]\n", "line 1: this is not a tuning file"},
      {"theseus-tuning 2\n", "line 1: '2' is not a version"},
      {tuning_header() + "s AllReduce 8 ring\n", "line 3: expected shape"},
      {tuning_header() + "s AllMix 8 ring 1\n", "line 3: 'AllMix' is not a collective"},
      {tuning_header() + "s AllReduce 1M ring 1\n", "line 3: '1M' is not a number of bytes"},
      {tuning_header() + "s AllGather 8 tree 1\n", "line 3: 'tree' is not a built-in algorithm"},
      {tuning_header() + "s AllReduce 8 ring 1,5\n", "line 3: '1,5' is not a number of nanoseconds"},
  };
  for (const auto& [text, message] : cases) {
    EXPECT_TRUE(parse_tuning(text).status().message().starts_with(message)) << parse_tuning(text).status().message();
  }
}

TEST(TuningFile, PlacementsHaveTheirOwnShapes) {
  const std::string blocks = shape_name({{0, 0, 1, 1}, 2}, "host", 1024);
  EXPECT_TRUE(blocks.starts_with("4ranks-2hosts-2rails-host-"));
  EXPECT_EQ(blocks, shape_name({{7, 7, 3, 3}, 2}, "host", 1024));
  EXPECT_NE(blocks, shape_name({{0, 1, 0, 1}, 2}, "host", 1024));
  EXPECT_NE(blocks, shape_name({{0, 0, 1, 1}, 2}, "host", 2048));
  const auto in = [](FixedOrder order) { return shape_name({{0, 0, 1, 1}, 2, {}, 0, order}, "host", 1024); };
  EXPECT_NE(in(FixedOrder::Tree), in(FixedOrder::ByHost));
  EXPECT_NE(in(FixedOrder::Tree), blocks);
}

}  // namespace
}  // namespace theseus::tuning_test
