// NCCL's settings for RDMA ports and GIDs.
#include "drivers/verbs/selection.h"

#include <arpa/inet.h>
#include <gtest/gtest.h>

#include <vector>

#include "drivers/verbs/topology_file.h"

namespace theseus::verbs {
namespace {

TEST(VerbsSelection, DistancesOnPcie) {
  const std::string above = "/sys/devices/pci0000:00/0000:00:01.0/0000:01:00.0";  // a root port, and a switch
  const PciPlace gpu{above + "/0000:02:08.0/0000:03:00.0", 0};
  EXPECT_EQ(pci_distance(gpu, {above + "/0000:02:10.0/0000:04:00.1", 0}), PciDistance::Pix);
  EXPECT_EQ(pci_distance(gpu, {above + "/0000:02:10.0/0000:05:00.0/0000:06:00.0/0000:07:00.0", 0}), PciDistance::Pxb);
  EXPECT_EQ(pci_distance(gpu, {"/sys/devices/pci0000:00/0000:00:02.0/0000:09:00.0", 0}), PciDistance::Phb);
  EXPECT_EQ(pci_distance(gpu, {"/sys/devices/pci0000:40/0000:40:01.0/0000:41:00.0", 0}), PciDistance::Phb);
  EXPECT_EQ(pci_distance(gpu, {"/sys/devices/pci0000:80/0000:80:01.0/0000:81:00.0", 1}), PciDistance::Sys);
  EXPECT_EQ(pci_distance(gpu, {}), PciDistance::Sys);
}

TEST(VerbsSelection, DistancesInATopologyFile) {
  const auto places = pci_places_in(R"(<system version="1"><!-- <pci busid="0009:00:00.0"> -->
    <cpu numaid="0">
      <pci busid="ffff:ff:01.0" class="0x060400">
        <pci busid="000A:00:00.0"><gpu dev="0"/></pci>
        <pci class="0x020700" busid='0101:00:00.0'/>
        <pci busid="ffff:ff:02.0"><pci busid="0102:00:00.0"/></pci>
      </pci>
      <pci busid="0103:00:00.0"/>
    </cpu>
    <cpu numaid="1"><pci busid="ffff:ff:01.0"><pci busid="0104:00:00.0"/></pci></cpu></system>)")
                          .value();
  const auto to_gpu = [&](const char* nic) { return stated_distance(places, nic, "0000000A:00:00.0"); };
  EXPECT_EQ(to_gpu("0101:00:00.0"), PciDistance::Pix);
  EXPECT_EQ(to_gpu("0102:00:00.0"), PciDistance::Pxb);
  EXPECT_EQ(to_gpu("0103:00:00.0"), PciDistance::Phb);
  EXPECT_EQ(to_gpu("0104:00:00.0"), PciDistance::Sys);
  EXPECT_EQ(to_gpu("0101:00:00.1"), PciDistance::Pix);
  EXPECT_EQ(to_gpu("0009:00:00.0"), std::nullopt);
  EXPECT_EQ(to_gpu(""), std::nullopt);
  for (const char* wrong :
       {"", "hosts = 2", "</pci>", "<pci busid='a'>", "<pci class='0'/>", "<pci busid='a'/><!-- "}) {
    EXPECT_EQ(pci_places_in(wrong).status().code(), Code::InvalidArgument) << wrong;
  }
}

TEST(VerbsSelection, LevelsOfGpuDirect) {
  EXPECT_EQ(parse_pci_distance("LOC").value(), PciDistance::Loc);
  EXPECT_EQ(parse_pci_distance("SYS").value(), PciDistance::Sys);
  EXPECT_NE(parse_pci_distance("near").status().message().find("NCCL_NET_GDR_LEVEL='near'"), std::string::npos);
}

TEST(VerbsSelection, PortsByNcclsList) {
  EXPECT_TRUE(selects_port("", "mlx5_0", 1));
  EXPECT_TRUE(selects_port("mlx5", "mlx5_10", 1));
  EXPECT_TRUE(selects_port("mlx5_1", "mlx5_10", 1));
  EXPECT_FALSE(selects_port("=mlx5_1", "mlx5_10", 1));
  EXPECT_TRUE(selects_port("=mlx5_0:1,mlx5_1:02:0:3", "mlx5_1", 2));
  EXPECT_FALSE(selects_port("mlx5_0, mlx5_1", "mlx5_1", 1));
  EXPECT_FALSE(selects_port("=mlx5_0:1,mlx5_1:2", "mlx5_1", 1));
  EXPECT_FALSE(selects_port("^=mlx5_1,mlx5_4", "mlx5_4", 1));
  EXPECT_TRUE(selects_port("^=mlx5_1,mlx5_4", "mlx5_40", 1));
  EXPECT_TRUE(selects_port(",", "mlx5_0", 1));
  EXPECT_FALSE(selects_port("^", "mlx5_0", 1));
}

// As mlx5 lists them: each address once for RoCE v1 and once for v2.
std::vector<GidEntry> table_of(std::initializer_list<const char*> addresses) {
  std::vector<GidEntry> table;
  for (const char* const address : addresses) {
    for (const int version : {1, 2}) {
      table.push_back({static_cast<int>(table.size()), {}, version});
      EXPECT_EQ(inet_pton(AF_INET6, address, table.back().gid.data()), 1);
    }
  }
  return table;
}

TEST(VerbsSelection, GidsByVersionFamilyAndRange) {
  const auto table = table_of({"fe80::1", "fd00::5", "::ffff:192.168.1.9", "::ffff:10.2.0.7"});
  EXPECT_EQ(choose_gid(table, {})->index, 5);
  EXPECT_EQ(choose_gid(table, {.range = {}, .roce_version = 1})->index, 4);
  EXPECT_EQ(choose_gid(table, {.family = "AF_INET6", .range = {}})->index, 3);
  EXPECT_EQ(choose_gid(table, {.range = "10.0.0.0/14"})->index, 7);
  for (const char* const ignored : {"10.0.0.0", "10.0.0.0/33", "ten/8", "fd00::/8"})
    EXPECT_EQ(choose_gid(table, {.range = ignored})->index, 5) << ignored;
  EXPECT_EQ(choose_gid(table, {.index = 0, .range = {}})->index, 0);
  EXPECT_EQ(text_of(choose_gid(table, {})->gid), "192.168.1.9");
  EXPECT_EQ(choose_gid(table_of({"fe80::1"}), {})->index, 1);
}

TEST(VerbsSelection, AGidThatWasChosenByIndexIsFollowed) {
  const char* const own = "::ffff:10.2.0.7";
  const char* const other = "::ffff:192.168.1.9";
  for (const int index : {0, 1}) {
    const GidRules rules{.index = index, .range = {}};
    const GidEntry earlier[] = {table_of({own})[index], table_of({other})[index]};
    EXPECT_EQ(choose_gid(table_of({other, own}), rules, earlier)->index, 2 + index);
    EXPECT_EQ(choose_gid(table_of({own, own}), rules, earlier)->index, index);
    EXPECT_EQ(choose_gid(table_of({"fe80::1", other}), rules, earlier)->index, 2 + index);
    EXPECT_EQ(text_of(choose_gid(table_of({"::ffff:10.9.0.1"}), rules, earlier)->gid), "10.9.0.1");
    EXPECT_FALSE(choose_gid({}, rules, earlier).ok());
  }
}

TEST(VerbsSelection, AMissingGidNamesTheSetting) {
  const auto table = table_of({"::ffff:10.2.0.7"});
  const auto says = [&table](const GidRules& rules, const char* words) {
    const Status refused = choose_gid(table, rules).status();
    EXPECT_NE(refused.message().find(words), std::string::npos) << refused.message();
  };
  says({.index = 3, .range = {}}, "unset NCCL_IB_GID_INDEX");
  says({.range = "10.0.0.0/15"}, "no GID for RoCE v2 in NCCL_IB_ADDR_RANGE=10.0.0.0/15");
}

}  // namespace
}  // namespace theseus::verbs
