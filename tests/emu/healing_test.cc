// A healing schedule on emulated GPUs with a NIC each, whose ranks relay for each other.
#include <gtest/gtest.h>
#include <stdlib.h>

#include <sstream>

#include "base/env.h"
#include "gpu_ranks.h"
#include "job_log.h"
#include "runtime/impl.h"
#include "transport/rail/flow_counters.h"
#include "unit/runtime/rank_processes.h"

namespace theseus::healing_test {
namespace {

constexpr int kHosts = 3, kPerHost = 3, kRanks = kHosts * kPerHost, kSlowRank = 4;
constexpr Collective kCollectives[] = {Collective::AllGather, Collective::ReduceScatter, Collective::AllReduce};

// Without backup NICs, a detour has to pass through another rank.
void take_own_nic(int rank) {
  const std::string host = std::to_string(rank / kPerHost + 1);
  setenv("THESEUS_HOST", ("healing-test-" + host).c_str(), 1);
  setenv("THESEUS_NICS", ("127.0." + host + "." + std::to_string(rank % kPerHost + 1)).c_str(), 1);
  setenv("THESEUS_FAILOVER", "0", 1);
  setenv("THESEUS_SLOT_BYTES", "1024", 1);  // for several micro-batches
  reload_settings();
}

// Two slow NICs of different rails, so that an AllReduce takes detours too.
void publish_healing(const Topology& topology) {
  std::ostringstream algorithm;
  algorithm << "multilevel:slow=" << std::hex << nic_of(topology, kSlowRank, 0) << ":10," << nic_of(topology, 8, 0)
            << ":50";
  for (const Collective collective : kCollectives) {
    testing::job_log().append(testing::schedule(name_of(collective), collective, algorithm.str(), "bytes > 0"));
  }
}

uint64_t bytes_sent(Communicator& communicator) {
  EXPECT_OK(communicator.barrier());
  uint64_t bytes = 0;
  for (const FlowSnapshot& flow : snapshot_flows()) bytes += flow.bytes;
  return bytes;
}

void expect_right(Communicator& communicator, int device, const testing::CollectiveCase& test) {
  testing::GpuStream stream(device);
  testing::GpuBuffers<int32_t> buffers(test, communicator.rank(), device);
  CollectiveCall call = buffers.call(test);
  call.stream = stream.get();
  EXPECT_OK(communicator.submit(call));
  EXPECT_OK(stream.wait());
  EXPECT_EQ(buffers.difference(), "") << test.name();
}

TEST(DISABLED_GpuHostsHealed, RelaysGiveTheReferencesResult) {
  testing::in_processes(kRanks, [](const UniqueId& id, int rank) {
    take_own_nic(rank);
    if (rank == 0) testing::job_log();  // creates it
    const int device = rank % 2;
    EXPECT_OK(testing::driver().set_current_device(device));
    Communicator& communicator = *Communicator::init(id, kRanks, rank, {}).value();
    if (rank == 0) publish_healing(Communicator::Impl::of(communicator).team.topology);
    for (const Collective collective : kCollectives) {
      while (communicator.explain(collective, 1, DataType::Int32, 0).chosen != name_of(collective)) {
        expect_right(communicator, device, {collective, kRanks, 1});
      }
      for (const bool in_place : {false, true}) {
        for (const size_t count : {1, 5003}) {
          expect_right(communicator, device, {collective, kRanks, count, RedOp::Sum, 0, in_place});
        }
      }
      constexpr size_t kCount = 90'000;
      const uint64_t before = bytes_sent(communicator);
      expect_right(communicator, device, {collective, kRanks, kCount});
      const uint64_t sent = bytes_sent(communicator) - before;
      const size_t blocks = collective == Collective::AllReduce ? 2 : kRanks;
      const uint64_t if_healthy = blocks * kCount * sizeof(int32_t) * (kHosts - 1) / kRanks;
      EXPECT_TRUE(rank != kSlowRank || sent < if_healthy / 3) << sent << " bytes of " << if_healthy;
      EXPECT_TRUE(rank != kSlowRank + 1 || sent > if_healthy) << sent << " bytes of " << if_healthy;
    }
    EXPECT_OK(Communicator::destroy(&communicator));
  });
}

TEST(GpuHostsHealed, RelaysGiveTheReferencesResult) {
  testing::run_with_log("DISABLED_GpuHostsHealed.RelaysGiveTheReferencesResult");
}

}  // namespace
}  // namespace theseus::healing_test
