// What ranks exchange when they join, and how long they wait for each other.
#include <gtest/gtest.h>

#include "base/wire.h"
#include "bootstrap/process_server.h"
#include "engines/set/describe_self.h"
#include "hot_swap/membership.h"
#include "malformed.h"
#include "runtime/communicator.h"
#include "transport/process_nics.h"
#include "transport/rail_map.h"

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
  Peer own = describe_self(CommConfig{}).value();
  for (const uint32_t slots : {0U, 1U, 2U}) {
    own.slots = slots;
    EXPECT_EQ(decode_peer(encode(own)).ok(), slots == 2);
  }
}

// The list of agents that rank 0 makes, after malformed messages and then both hosts' addresses.
std::string list_of_agents() {
  std::vector<Peer> peers(2);
  peers[0].host = "a";
  peers[1].host = "b";
  const auto address = [] {
    return WireWriter().number(uint8_t{1}).text(job_name_of_process().text).text("10.0.0.1:4000").take();
  };
  std::string list;
  ProcessServer::get().value()->loop().run([&] {
    const auto membership =
        Membership::start({1, 2}, 0, peers, topology_of(peers), {1}, [](int, const std::string&) {});
    for (const std::string& bytes : testing::malformed_variants(address())) {
      for (const int from : {-1, 1, 2}) membership->receive(from, bytes);
    }
    EXPECT_EQ(membership->make_list(), "");
    membership->receive(1, address());
    const std::string lists = WireWriter().number(uint8_t{2}).text("another job").text("a list").take();
    for (const std::string& bytes : testing::malformed_variants(lists)) membership->receive(0, bytes);
    membership->receive(0, address());
    list = membership->make_list();
    membership->stop();
  });
  return list;
}

TEST(Joining, MalformedMessagesLeaveTheListOfAgentsWholeAndItsSecretIsRandom) {
  const std::string list = list_of_agents();
  WireReader in(list);
  EXPECT_EQ(in.text().size(), 32u);
  EXPECT_EQ(in.number<uint32_t>(), 2u);
  for (const char* text : {"a", "10.0.0.1:4000", "b", "10.0.0.1:4000"}) EXPECT_EQ(in.text(), text);
  EXPECT_NE(WireReader(list_of_agents()).text(), WireReader(list).text())
      << "the same communicator, and another secret";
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

TEST(Joining, TheGpuProfileIsWhatAllRanksHave) {
  std::vector<Peer> peers(8);
  for (size_t rank = 0; rank < peers.size(); ++rank) {
    peers[rank].slots = 2;
    peers[rank].device_uuid = std::to_string(rank);
    peers[rank].gpu = {true, 90, true, 32};
    peers[rank].multiprocessors = 132;
  }
  const auto profile = [&] {
    for (Peer& peer : peers) peer = decode_peer(encode(peer)).value();
    return summary_of(topology_of(peers)).gpu;
  };
  EXPECT_EQ(profile(), (GpuProfile{true, 90, true, 32}));
  peers[5].gpu = {true, 86, false, 24};
  EXPECT_EQ(profile(), (GpuProfile{true, 86, false, 24}));
  for (Peer& peer : peers) peer.device_uuid = "one GPU";
  EXPECT_EQ(profile().max_blocks, 132 / 8);
  peers[7].multiprocessors = 4;
  EXPECT_EQ(profile().max_blocks, 1);
  peers[3].gpu = {};
  EXPECT_FALSE(profile().present);
}

TEST(Joining, TheNameOfAGpuTellsBoardsFromCards) {
  EXPECT_TRUE(has_nvlink("NVIDIA H100 80GB HBM3", 90));
  EXPECT_TRUE(has_nvlink("NVIDIA A100-SXM4-80GB", 80));
  EXPECT_TRUE(has_nvlink("NVIDIA B300 SXM6 AC", 103));
  EXPECT_FALSE(has_nvlink("NVIDIA H100 PCIe", 90));
  EXPECT_FALSE(has_nvlink("NVIDIA H100 NVL", 90));
  EXPECT_FALSE(has_nvlink("NVIDIA A100-PCIE-40GB", 80));
  EXPECT_FALSE(has_nvlink("NVIDIA GeForce RTX 5090", 120));
}

TEST(Joining, RanksWithOwnNicsExchangeBackupsOnce) {
  const Address address = Address::parse("10.0.0.1").value();
  std::vector<Peer> peers(4);
  for (size_t rank = 0; rank < peers.size(); ++rank) {
    peers[rank].host = rank < 2 ? "a" : "b";
    peers[rank].slots = 2;
    peers[rank].rails = {address};
    peers[rank].nics = {rank};
  }
  EXPECT_TRUE(lacks_backups(peers));
  for (size_t rank = 0; rank < peers.size(); ++rank) {
    peers[rank].rails.push_back(address);
    peers[rank].nics.push_back(rank ^ 1);
    peers[rank].attachments.resize(2);
    peers[rank].backups = 1;
    peers[rank] = decode_peer(encode(peers[rank])).value();
  }
  EXPECT_FALSE(lacks_backups(peers));
  const Topology topology = topology_of(peers);
  EXPECT_EQ(topology.rails, 1);
  EXPECT_EQ(nic_of(topology, 2, 1), 3u);
  EXPECT_EQ(summary_of(topology).host_nics, 2);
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
