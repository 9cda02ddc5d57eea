#include <gtest/gtest.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <thread>

#include "profiler/own_rails.h"
#include "profiler/socket_meter.h"
#include "profiler/step_meter.h"
#include "profiler/watched.h"

namespace theseus::profiler {
namespace {

constexpr uint64_t kMs = 1'000'000;

SocketSample socket_at(uint64_t ms, uint64_t acknowledged, uint64_t busy_ms, uint64_t queued) {
  return {ms * kMs, acknowledged, 0, busy_ms * kMs, queued, 1448};
}

TEST(SocketBacklog, IsTheWholePeriodIfOldDataRemains) {
  EXPECT_EQ(backlog_between(socket_at(0, 0, 0, 50'000), socket_at(20, 10'000, 16, 40'000)), 20 * kMs);
}

TEST(SocketBacklog, IsTheKernelsBusyTimeOtherwise) {
  EXPECT_EQ(backlog_between(socket_at(0, 0, 0, 50'000), socket_at(20, 50'000, 4, 0)), 4 * kMs);
}

TEST(SocketBacklog, LeavesOutDelayedAcknowledgementsAndFullReceivers) {
  EXPECT_EQ(backlog_between(socket_at(0, 0, 0, 100), socket_at(20, 0, 20, 200)), 0);
  SocketSample full = socket_at(20, 0, 20, 50'000);
  full.receiver_full = true;
  EXPECT_EQ(backlog_between(socket_at(0, 0, 0, 50'000), full), 0);
}

TEST(SocketBacklog, ShowsASlowFlowAtItsMeanSpeedAndADeadOneAtOnce) {
  FlowCounters flow;
  BacklogPortions portions;
  uint64_t now = 0;
  const auto pass = [&](uint64_t ms, uint64_t bytes) { portions.add(flow, now += ms * kMs, bytes, ms * kMs); };
  pass(500, 0);
  pass(100, 10'000);
  EXPECT_EQ(flow.backlogged_ns, 0);
  pass(400, 10'000);
  EXPECT_EQ(flow.backlogged_bytes, 20'000);
  EXPECT_EQ(flow.backlogged_ns, 1000 * kMs);
  pass(2000, 0);
  pass(20, 0);
  EXPECT_EQ(flow.backlogged_ns, 3020 * kMs);
  pass(20, 1500);  // a packet gets through now and then
  pass(20, 0);
  EXPECT_EQ(flow.backlogged_ns, 3060 * kMs);
}

TEST(StepClock, CountsOverlappingStepsOnce) {
  StepClock clock;
  clock.post(100, []() -> uint64_t { return 1000; });
  clock.post(300, []() -> uint64_t { return 1010; });
  clock.complete([]() -> uint64_t { return 1020; });
  EXPECT_EQ(clock.busy_ns(1025), 25);
  clock.complete([]() -> uint64_t { return 1030; });
  EXPECT_EQ(clock.busy_ns(2000), 30);
  EXPECT_EQ(clock.bytes(), 400);
}

TEST(StepClock, LeavesOutTheStepsOfASecondThread) {
  StepClock clock;
  clock.post(100, []() -> uint64_t { return 1000; });
  std::thread([&clock] {
    clock.post(300, []() -> uint64_t { return 1010; });
    clock.complete([]() -> uint64_t { return 1020; });
  }).join();
  EXPECT_EQ(clock.bytes(), 0);
  clock.complete([]() -> uint64_t { return 1030; });
  EXPECT_EQ(clock.bytes(), 100);
}

// Two GPUs, each on a switch with one RDMA device: one of InfiniBand's kind, and one of EFA's.
class TwoPorts : public testing::Test {
 protected:
  void SetUp() override {
    for (const char* place : {"bus/pci/devices", "devices/a/gpu", "devices/a/nic", "devices/b/gpu", "devices/b/nic"})
      std::filesystem::create_directories(sysfs_ / place);
    carry(0, 0);
    link("devices/a/gpu", "bus/pci/devices/0000:0a:00.0");
    link("devices/b/gpu", "bus/pci/devices/0000:0b:00.0");
    link("devices/a/nic", "class/infiniband/mlx5_0/device");
    link("devices/b/nic", "class/infiniband/rdmap1/device");
    describe_rails({{11, "eth0", "10.0.0.1"}, {12, "mlx5_0", "10.0.0.1"}});
    Peer peer;
    peer.host = testing::UnitTest::GetInstance()->current_test_info()->name();
    peer.rails = {*Address::parse("10.0.0.2")};
    peer.nics = {22};
    peer.rdma.ports = {{"mlx5_0"}};
    host_ = note_hosts({&peer, 1}).front();
  }
  void TearDown() override { std::filesystem::remove_all(sysfs_); }

  void link(const char* target, const char* name) const {
    std::filesystem::create_symlink(sysfs_ / target, sysfs_ / name);
  }
  void write(const char* file, uint64_t value) const {
    std::filesystem::create_directories((sysfs_ / file).parent_path());
    std::ofstream(sysfs_ / file) << value << "\n";
  }
  void carry(uint64_t first, uint64_t second) const {
    write("class/infiniband/mlx5_0/ports/1/counters/port_xmit_data", first / 4);
    write("class/infiniband/rdmap1/ports/1/hw_counters/tx_bytes", second);
  }
  FlowSnapshot only_flow() const {
    std::vector<FlowSnapshot> flows = snapshot_flows();
    std::erase_if(flows, [this](const FlowSnapshot& flow) { return flow.identity != host_->identity; });
    EXPECT_EQ(flows.size(), 1);
    return flows.empty() ? FlowSnapshot() : flows.front();
  }

  const std::filesystem::path sysfs_ = testing::TempDir() + "sysfs" + std::to_string(getpid());
  const KnownHost* host_ = nullptr;
};

TEST_F(TwoPorts, ASampleStandsForAllThatTheNearestPortCarries) {
  StepMeter meter(sysfs_, false);
  meter.choose_nics("0000:0A:00.0");
  EXPECT_FALSE(meter.has_nics());
  carry(1'000'000, 1'000'000);
  meter.choose_nics("0000:0A:00.0");
  meter.count(100 * kMs, {});
  carry(2'000'000, 9'000'000);
  meter.count(120 * kMs, {{host_, {100'000, kMs}}});
  carry(2'500'000, 9'000'000);
  meter.count(140 * kMs, {});
  const FlowSnapshot flow = only_flow();
  EXPECT_EQ(flow.rail, 1);
  EXPECT_EQ(flow.peer_nic, 22);
  EXPECT_EQ(flow.backlogged_bytes, 1'500'000);
  EXPECT_EQ(flow.backlogged_ns, 15 * kMs);
}

TEST_F(TwoPorts, ABurstThatEndsAPauseCounts) {
  StepMeter meter(sysfs_, false);
  carry(1'000'000, 0);
  meter.choose_nics("0000:0a:00.0");
  meter.pause();
  meter.count(5000 * kMs, {{host_, {100'000, kMs}}});
  EXPECT_EQ(only_flow().backlogged_bytes, 100'000);
  EXPECT_EQ(only_flow().backlogged_ns, kMs);
}

TEST_F(TwoPorts, SmallStepsDoNotStandForWhatThePortCarries) {
  StepMeter meter(sysfs_, false);
  carry(1'000'000, 0);
  meter.choose_nics("0000:0a:00.0");
  meter.count(100 * kMs, {});
  carry(2'000'000, 0);
  meter.count(120 * kMs, {{host_, {100'000, kMs}}});
  carry(3'000'000, 0);
  meter.count(140 * kMs, {{host_, {16, 10'000}}});  // a barrier
  EXPECT_EQ(only_flow().backlogged_bytes, 2'000'000);
  EXPECT_EQ(only_flow().backlogged_ns, 20 * kMs);
}

TEST_F(TwoPorts, APortThatNoRankHasDescribedBecomesARail) {
  StepMeter meter(sysfs_, false);
  carry(1'000'000, 1'000'000);
  meter.choose_nics("0000:0b:00.0");
  meter.count(100 * kMs, {});
  meter.count(120 * kMs, {{host_, {0, 20 * kMs}}});  // it is dead
  ASSERT_EQ(own_rails().size(), 3);
  EXPECT_EQ(own_rails()[2].name, "rdmap1");
  EXPECT_EQ(only_flow().rail, 2);
  EXPECT_EQ(only_flow().backlogged_ns, 20 * kMs);
}

}  // namespace
}  // namespace theseus::profiler
