// A history is bounded, and takes any bytes for another rank's. What it names: tests/emu/mismatch_test.cc.
#include "engines/call_history.h"

#include <gtest/gtest.h>

#include "malformed.h"

namespace theseus {
namespace {

TEST(CallHistory, ComparesWhatBothStillHave) {
  CallHistory ahead, behind;
  behind.add({.count = 7, .request = 1});
  behind.add({.count = 5, .request = 2});
  for (uint32_t id = 1; id <= CallHistory::kLength; ++id) ahead.add({.count = 5, .request = id});
  EXPECT_FALSE(behind.compare(ahead.encode()).ok());
  ahead.add({.count = 5, .request = CallHistory::kLength + 1});
  EXPECT_TRUE(behind.compare(ahead.encode()).ok());
  EXPECT_TRUE(ahead.compare(behind.encode()).ok());
}

TEST(CallHistory, TakesAnyBytes) {
  CallHistory own;
  own.add({.count = 5, .request = UINT32_MAX});
  EXPECT_TRUE(own.compare(std::string(sizeof(RequestSignature) - 1, '\xff')).ok());
  EXPECT_NE(own.compare(std::string(100, '\xff')).message().find("an unknown call"), std::string::npos);
}

TEST(CallHistory, ReportsAMismatchOnlyWhereAWholeCallDiffers) {
  CallHistory own;
  for (uint32_t id = 1; id <= 3; ++id) own.add({.count = 5, .request = id});
  const std::string valid = own.encode();
  int mismatches = 0;
  for (const std::string& bytes : testing::malformed_variants(valid)) {
    const Status status = own.compare(bytes);
    if (status.ok()) continue;
    ++mismatches;
    ASSERT_FALSE(valid.starts_with(bytes));
    ASSERT_EQ(status.code(), Code::InvalidUsage);
    ASSERT_TRUE(status.message().starts_with("mismatched calls")) << status.message();
  }
  EXPECT_GT(mismatches, 0);
}

}  // namespace
}  // namespace theseus
