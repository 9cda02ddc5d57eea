// Who checks the net plugin with whom, and what a check's process may send.
#include <gtest/gtest.h>

#include "engines/nccl/network/check.h"

namespace theseus::net_check_test {
namespace {

using Ranks = std::vector<int>;

TEST(NetCheck, HostsPairUpAndAnOddOneJoinsTheLastPair) {
  const Ranks five{0, 1, 2, 3, 4, 0, 4};
  EXPECT_EQ(check_group(five, 5), (Ranks{0, 1, 5}));
  EXPECT_EQ(check_group(five, 2), (Ranks{2, 3, 4, 6}));
  EXPECT_EQ(check_group(five, 6), (Ranks{2, 3, 4, 6}));
  EXPECT_EQ(check_group(Ranks{0, 1, 2, 3}, 3), (Ranks{2, 3}));
  EXPECT_EQ(check_group(Ranks{0, 1, 2}, 0), (Ranks{0, 1, 2}));
}

TEST(NetCheck, AMalformedMessageIsAFailure) {
  for (const char* bytes : {"", "xp"}) EXPECT_EQ(CheckMessage::decode(bytes).kind, CheckMessage::Kind::Failed);
  const std::string ids("a\0b", 3);
  EXPECT_EQ(CheckMessage::decode(CheckMessage{CheckMessage::Kind::Ids, ids}.encode()).text, ids);
}

}  // namespace
}  // namespace theseus::net_check_test
