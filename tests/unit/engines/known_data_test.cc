#include "engines/plans/known_data.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <random>

#include "kernels/reduce.h"

namespace theseus::known_data_test {
namespace {

using Bytes = std::vector<uint8_t>;

std::vector<Bytes> scaled_inputs(KnownData data) {
  std::vector<Bytes> inputs;
  for (data.rank = 0; data.rank < data.ranks; ++data.rank) {
    Bytes& input = inputs.emplace_back(data.input_bytes());
    data.write_input(input.data());
    if (data.op.scaled) scale_kernel(data.type)(input.data(), input.data(), data.count, data.op.scalar);
  }
  return inputs;
}

// Along a drawn tree.
Bytes reduced(const KnownData& data, std::vector<Bytes> parts) {
  for (std::mt19937 random(1); parts.size() > 1; parts.pop_back()) {
    std::ranges::shuffle(parts, random);
    reduce_kernel(data.type, data.op.op)(parts[0].data(), parts[0].data(), parts.back().data(), data.count);
  }
  if (data.op.divide) divide_in_place(data.type, parts[0].data(), data.count, data.ranks);
  return parts[0];
}

TEST(KnownData, EveryOrderGivesItsResultAndALostTermDoesNot) {
  for (int number = 0; number < kDataTypes; ++number) {
    for (int op = 0; op <= static_cast<int>(RedOp::Avg); ++op) {
      for (const int ranks : {2, 5, 160}) {
        const auto type = static_cast<DataType>(number);
        const KnownData data{
            .type = type, .op = exact_op(*ReduceOps().resolve(op, type, ranks), type), .count = 1500, .ranks = ranks};
        SCOPED_TRACE(std::string(name_of(type)) + " " + name_of(data.op.announced) + " " + std::to_string(ranks));
        std::vector<Bytes> inputs = scaled_inputs(data);
        EXPECT_EQ(data.find_error(reduced(data, inputs).data()), std::nullopt);
        inputs.pop_back();
        // Among many ranks, a short type hides one rank's share of an extreme or of a quotient.
        if (ranks > 5 && op > static_cast<int>(RedOp::Prod)) continue;
        EXPECT_NE(data.find_error(reduced(data, inputs).data()), std::nullopt);
      }
    }
  }
}

TEST(KnownData, NamesTheFirstWrongElement) {
  const KnownData data{.op = {}, .count = 3000, .ranks = 2};
  Bytes output = reduced(data, scaled_inputs(data));
  output.back() ^= 1;
  EXPECT_EQ(data.find_error(output.data()), 2999U);
}

}  // namespace
}  // namespace theseus::known_data_test
