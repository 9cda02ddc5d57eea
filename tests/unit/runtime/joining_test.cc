// What ranks exchange when they join, and how long they wait for each other.
#include <gtest/gtest.h>

#include "malformed.h"
#include "runtime/communicator.h"
#include "runtime/peer.h"

namespace theseus::joining_test {
namespace {

CommConfig impatient() {
  CommConfig config;
  config.init_timeout = 0.2;
  return config;
}

TEST(Joining, APeerRecordIsReadInFullOrRefused) {
  for (const std::string& bytes : testing::malformed_variants(encode(describe_self(CommConfig{}).value()))) {
    const Result<Peer> peer = decode_peer(bytes);
    ASSERT_TRUE(!peer.ok() || encode(*peer).size() == bytes.size());
  }
}

TEST(Joining, RanksThatCannotShareMemoryCountAsSeparateHosts) {
  std::vector<Peer> peers(5);
  for (size_t rank = 0; rank < peers.size(); ++rank) {
    peers[rank].host = rank < 4 ? "a" : "b";
    peers[rank].domain = rank % 2 == 0 ? "first user" : "second user";
  }
  separate_domains(peers);
  EXPECT_EQ(topology_of(peers).host_of_rank, (std::vector<int>{0, 1, 0, 1, 2}));
}

TEST(Joining, TheConfigsTimeoutBoundsInit) {
  const auto alone = Communicator::init(Communicator::create_unique_id().value(), 2, 0, impatient());
  ASSERT_EQ(alone.status().code(), Code::Timeout);
  EXPECT_NE(alone.status().message().find("rank 1 of 2 did not join within 0."), std::string::npos);
}

TEST(Joining, TheConfigsTimeoutBoundsShrinkAndSplit) {
  const std::vector<Communicator*> ranks = Communicator::init_all(3).value();
  const CommConfig config = impatient();
  EXPECT_EQ(ranks[0]->shrink({2}, &config, false).status().code(), Code::Timeout);
  EXPECT_EQ(ranks[0]->split(0, 0, &config).status().code(), Code::Timeout);
  for (Communicator* rank : ranks) EXPECT_TRUE(Communicator::abort(rank).ok());
}

}  // namespace
}  // namespace theseus::joining_test
