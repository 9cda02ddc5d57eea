#include "transport/rail_map.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <sstream>
#include <string>
#include <vector>

namespace theseus::rail_map_test {
namespace {

using Origin = Attachment::Origin;
using Pairs = std::vector<RailPair>;

// "eth0 10.0.0.1 routed 100G": a name, an address in a /24 or "-", and any of routed, down, listed, doubtful, backup
// and a speed.
Peer rank_on(const std::string& host, const std::vector<std::string>& nics) {
  Peer peer;
  peer.host = peer.network = host;
  for (const std::string& text : nics) {
    std::istringstream words(text);
    Attachment nic;
    std::string address;
    words >> nic.name >> address;
    if (address != "-") nic.address = Address::parse(address).value();
    nic.prefix = nic.address.valid() ? 24 : 0;
    nic.confined = nic.address.valid();
    for (std::string word; words >> word;) {
      if (word == "routed" || word == "down") nic.confined = false;
      if (word == "listed") nic.origin = Origin::Listed;
      if (word == "doubtful") nic.origin = Origin::Doubtful;
      if (word.ends_with('G')) nic.megabits = static_cast<uint32_t>(1000 * std::stoul(word));
      nic.down |= word == "down";
      peer.backups += word == "backup" ? 1 : 0;
    }
    peer.rails.push_back(nic.address);
    peer.nics.push_back(std::hash<std::string>()(host + nic.name));
    peer.attachments.push_back(nic);
  }
  peer.rdma.ports = peer.attachments;
  return peer;
}

// Also checks that the other end sees the same.
PeerRails between(const std::vector<Peer>& peers, int own = 0, int peer = 1, bool rdma = false) {
  const RailMap map(peers, rdma);
  PeerRails there = map.between(own, peer), back = map.between(peer, own);
  for (RailPair& pair : back.pairs) std::swap(pair.own, pair.peer);
  EXPECT_EQ(back.pairs, there.pairs);
  EXPECT_EQ(back.primary, there.primary);
  return there;
}

// Each host's `next` is cabled to the next host's `previous`.
std::vector<Peer> ring(int hosts, const std::string& cables, const std::string& management = "") {
  std::vector<Peer> peers;
  for (int host = 0; host < hosts; ++host) {
    std::vector<std::string> nics{"next 10.1." + std::to_string(host) + ".1 " + cables,
                                  "previous 10.1." + std::to_string((host + hosts - 1) % hosts) + ".2 " + cables};
    if (!management.empty()) nics.push_back("mgmt 10.9.0." + std::to_string(host + 1) + " " + management);
    peers.push_back(rank_on("h" + std::to_string(host), nics));
  }
  return peers;
}

// A rank whose GPU is below one switch with the ports `near`, of four.
Peer rank_near(const std::string& host, const std::vector<size_t>& near, const std::string& last = "400G") {
  Peer peer = rank_on(host, {"a - 400G", "b - 400G", "c - 400G", "d - " + last});
  peer.gpu.present = true;
  std::vector<verbs::PciDistance> distances(4, verbs::PciDistance::Sys);
  for (const size_t port : near) distances[port] = verbs::PciDistance::Pix;
  mark_near_ports(peer.rdma.ports, distances, verbs::PciDistance::Pxb);
  return peer;
}

TEST(RailMap, PortsNearAGpuAreItsOwnAndTheOthersBackups) {
  const std::vector<Peer> peers{rank_near("x", {1}), rank_near("x", {2}), rank_near("y", {1}), rank_near("y", {2})};
  const PeerRails on_rail = between(peers, 1, 3, true);
  EXPECT_EQ(on_rail.pairs, (Pairs{{2, 2}, {3, 3}, {0, 0}, {1, 1}}));
  EXPECT_EQ(on_rail.primary, 1);
  const Pairs across = between(peers, 0, 3, true).pairs;
  EXPECT_EQ(across.front(), (RailPair{1, 2}));
  EXPECT_EQ(std::ranges::count(across, RailPair{1, 1}), 1);
  const Topology topology = RailMap(peers, true).topology();
  EXPECT_EQ(std::pair(topology.rails, topology.backup_rails), std::pair(1, 3));
  EXPECT_EQ(nic_of(topology, 1, 0), peers[1].nics[2]);
  EXPECT_EQ(topology.gpu.nic_megabits, 400'000U);
  EXPECT_EQ(RailMap(peers, false).topology().rails, 4);
}

TEST(RailMap, PortsThatAreSlowOrDownAreNeitherNearNorBackupsOfPlans) {
  for (const char* last : {"25G", "down"}) {
    const std::vector<Peer> peers{rank_near("x", {2, 3}, last), rank_near("y", {2, 3}, last)};
    const Topology topology = RailMap(peers, true).topology();
    EXPECT_EQ(std::pair(topology.rails, topology.backup_rails), std::pair(1, 2));
    const Pairs pairs = between(peers, 0, 1, true).pairs;
    EXPECT_EQ(Pairs(pairs.begin(), pairs.begin() + 3), (Pairs{{2, 2}, {0, 0}, {1, 1}}));
  }
}

TEST(RailMap, AllRanksShareThePortsIfOneHasNoneNear) {
  for (const Peer& other :
       {rank_near("y", {}), rank_near("y", {0, 1, 2, 3}), rank_near("y", {3}, "25G"), rank_near("y", {3}, "down")}) {
    EXPECT_GE(RailMap(std::vector{rank_near("x", {1}), other}, true).topology().rails, 3);
  }
}

TEST(RailMap, SubnetsPairWhateverTheOrderAndPlansFollow) {
  const std::vector<Peer> peers{rank_on("a", {"x 10.0.0.1", "y 10.0.1.1"}), rank_on("b", {"x 10.0.1.2", "y 10.0.0.2"}),
                                rank_on("c", {"storage 10.5.0.3", "x 10.0.0.3", "y 10.0.1.3"})};
  EXPECT_EQ(between(peers).pairs, (Pairs{{0, 1}, {1, 0}}));
  EXPECT_EQ(between(peers, 1, 2).pairs, (Pairs{{1, 1}, {0, 2}}));
  const Topology topology = topology_of(peers);
  EXPECT_EQ(topology.rails, 2);
  EXPECT_EQ(nic_of(topology, 1, 0), peers[1].nics[1]);
  EXPECT_EQ(nic_of(topology, 2, 1), peers[2].nics[2]);
}

TEST(RailMap, RoutedNicsPairByNameThenInOrderButListsHold) {
  const auto pairs = [](const std::string& flags) {
    return between({rank_on("a", {"x 10.0.0.1 " + flags, "y 10.0.1.1 " + flags, "u 10.0.2.1 " + flags}),
                    rank_on("b", {"y 10.1.0.2 " + flags, "x 10.1.1.2 " + flags, "v 10.1.2.2 " + flags})})
        .pairs;
  };
  EXPECT_EQ(pairs("routed"), (Pairs{{0, 1}, {1, 0}, {2, 2}}));
  EXPECT_EQ(pairs("routed listed"), (Pairs{{0, 0}, {1, 1}, {2, 2}}));
}

TEST(RailMap, DeadEndsBridgesAndUncabledPortsAreNoRails) {
  const std::vector<Peer> peers{
      rank_on("a", {"side 10.7.0.1", "bridge 172.17.0.1", "x 10.0.0.1", "spare - down", "veth 10.3.0.1 doubtful"}),
      rank_on("b", {"side 10.8.0.2", "bridge 172.17.0.1", "x 10.0.0.2", "spare - down", "veth 10.3.0.2 doubtful"})};
  EXPECT_EQ(between(peers).pairs, (Pairs{{2, 2}}));
  EXPECT_EQ(topology_of(peers).rails, 1);
}

TEST(RailMap, APortThatIsDownKeepsItsPlace) {
  const std::vector<Peer> peers{rank_on("a", {"a0 10.0.0.1", "a1 10.0.1.1", "a2 10.0.2.1"}),
                                rank_on("b", {"b0 - down", "b1 10.0.1.2", "b2 10.0.2.2"})};
  const PeerRails rails = between(peers, 0, 1, true);
  EXPECT_EQ(rails.pairs, (Pairs{{0, 0}, {1, 1}, {2, 2}}));
  EXPECT_EQ(rails.primary, 3);
}

TEST(RailMap, PortsWithoutACableLeaveThoseWithOneTheirPartners) {
  const auto pairs = [](const std::string& first, const std::string& second) {
    return between({rank_on("a", {"p0 " + first, "p1 - down"}), rank_on("b", {"p0 - down", "p1 " + second})}, 0, 1,
                   true)
        .pairs;
  };
  EXPECT_EQ(pairs("-", "-"), (Pairs{{0, 1}}));
  EXPECT_EQ(pairs("10.0.0.1 routed", "10.0.1.2 routed"), (Pairs{{0, 1}}));
}

TEST(RailMap, FrontEndAndUnconfiguredNicsStandByUnlessListed) {
  const auto rails = [](const std::string& first, const std::string& second) {
    return between({rank_on("a", {first, "x 10.0.0.1 400G"}), rank_on("b", {second, "x 10.0.0.2 400G"})});
  };
  EXPECT_EQ(rails("f 10.9.0.1 100G", "f 10.9.0.2 100G").pairs, (Pairs{{1, 1}, {0, 0}}));
  EXPECT_EQ(rails("f 10.9.0.1 100G", "f 10.9.0.2 100G").primary, 1);
  EXPECT_EQ(rails("f - down", "f 10.9.0.2 25G").primary, 1);
  EXPECT_EQ(rails("f fe80::1 400G", "f fe80::2 400G").primary, 1);
  EXPECT_EQ(rails("f 10.9.0.1 200G", "f 10.9.0.2 200G").primary, 2);
  EXPECT_EQ(rails("f 10.9.0.1 1G listed", "f 10.9.0.2 1G listed").primary, 2);
}

TEST(RailMap, OwnNicsOnIsolatedRailsMeetOverBackups) {
  const std::vector<Peer> peers{rank_on("a", {"x 10.0.0.1 listed", "y 10.0.1.1 listed backup"}),
                                rank_on("b", {"y 10.0.1.2 listed", "x 10.0.0.2 listed backup"})};
  EXPECT_EQ(between(peers).pairs, (Pairs{{0, 1}, {1, 0}}));
  EXPECT_EQ(between(peers).primary, 1);
  EXPECT_EQ(topology_of(peers).backup_rails, 0) << "no number names the same subnet at both ends";
}

TEST(RailMap, NicsThatPairAcrossSubnetsAlsoStandByInsideThem) {
  const std::vector<Peer> peers{rank_on("a", {"x 10.0.0.1 listed routed", "y 10.0.1.1 listed routed backup"}),
                                rank_on("b", {"y 10.0.1.2 listed routed", "x 10.0.0.2 listed routed backup"})};
  EXPECT_EQ(between(peers).pairs, (Pairs{{0, 0}, {1, 1}, {0, 1}, {1, 0}}));
  EXPECT_EQ(between(peers, 1, 0).pairs, (Pairs{{0, 0}, {1, 1}, {1, 0}, {0, 1}}));
  EXPECT_EQ(between(peers).primary, 1);
}

TEST(RailMap, RanksThatShareANicButNoMemoryAreNotCabled) {
  std::vector<Peer> peers{rank_on("a", {"x 10.0.0.1"}), rank_on("a", {"x 10.0.0.1"}), rank_on("b", {"x 10.0.0.2"})};
  for (Peer& peer : peers) peer.shared_memory = false;
  EXPECT_TRUE(topology_of(peers).cables.empty());
}

TEST(RailMap, RanksThatNoNicConnectsUseTheControlNetwork) {
  const std::vector<Peer> peers{rank_on("a", {"x 10.0.0.1", "y 10.0.1.1"}), rank_on("b", {"x 10.0.2.2"})};
  EXPECT_EQ(between(peers).pairs, (Pairs{{2, 1}}));
  EXPECT_EQ(between(peers, 0, 1, true).pairs, (Pairs{{0, 0}}));
}

TEST(RailMap, CablesCarryAndTheOtherNetworkStandsBy) {
  const std::vector<Peer> listed = ring(4, "listed");
  EXPECT_EQ(topology_of(listed).cables.size(), 4u);
  EXPECT_EQ(between(listed).pairs, (Pairs{{0, 1}, {2, 2}}));
  EXPECT_EQ(between(listed).primary, 1);
  EXPECT_EQ(between(listed, 0, 2).pairs, (Pairs{{2, 2}}));
  const std::vector<Peer> found = ring(5, "doubtful", "routed");
  EXPECT_EQ(between(found, 4, 0).pairs, (Pairs{{0, 1}, {2, 2}}));
  EXPECT_EQ(between(found, 1, 3).pairs, (Pairs{{2, 2}}));
  EXPECT_EQ(topology_of(found).rails, 1);
}

TEST(RailMap, CablesCountOnlyIfTheyConnectAllHostsAndNoSwitchIsFaster) {
  EXPECT_EQ(topology_of(ring(4, "200G", "1G")).cables.size(), 4u);
  EXPECT_TRUE(topology_of(ring(4, "1G", "200G")).cables.empty());
  const std::vector<Peer> all = ring(6, "", "routed");
  EXPECT_EQ(topology_of({all[0], all[1], all[2]}).cables.size(), 2u);
  EXPECT_TRUE(topology_of({all[0], all[1], all[3]}).cables.empty());
}

TEST(RailMap, AttachmentsCrossTheWire) {
  Peer peer = rank_on("a", {"x 10.0.0.1 100G listed", "y 10.0.1.1 down"});
  peer.slots = 2;
  peer.rdma.usable = true;
  peer.server = {peer.rails.front()};
  peer.rdma.ports[1].name = "mlx5_1";
  EXPECT_EQ(decode_peer(encode(peer)).value().rdma.ports.at(1).name, "mlx5_1");
  const std::vector<Attachment> read = decode_peer(encode(peer)).value().attachments;
  ASSERT_EQ(read.size(), 2u);
  EXPECT_TRUE(read[0].confined && read[0].origin == Origin::Listed && read[0].megabits == 100'000 && read[1].down);
  EXPECT_EQ(read[1].address, peer.attachments[1].address);
  EXPECT_EQ(read[1].prefix, 24);
  peer.attachments.pop_back();
  EXPECT_FALSE(decode_peer(encode(peer)).ok());
}

}  // namespace
}  // namespace theseus::rail_map_test
