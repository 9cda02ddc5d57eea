// Which memory connects the GPUs of a host, and how much of it a communicator takes.
#include <gtest/gtest.h>
#include <stdlib.h>

#include "base/env.h"
#include "engines/cuda/execution/cuda_geometry.h"
#include "mail.h"
#include "strict.h"
#include "unit/runtime/rank_processes.h"

namespace theseus::peer_access_test {
namespace {

using namespace testing;

void set(const char* name, const char* value) {
  setenv(name, value, 1);
  reload_settings();
}

// Every collective in both protocols, and a ring of messages.
void check_all_calls(Communicator& communicator, int device) {
  const int rank = communicator.rank(), ranks = communicator.ranks();
  GpuStream stream(device);
  for (const Collective collective : {Collective::AllReduce, Collective::AllGather, Collective::ReduceScatter,
                                      Collective::Broadcast, Collective::Reduce, Collective::AllToAll}) {
    for (const size_t count : {3, 40'000}) {
      const CollectiveCase test{collective, ranks, count, RedOp::Sum, 1};
      GpuBuffers<int32_t> buffers(test, rank, device);
      CollectiveCall call = buffers.call(test);
      call.stream = stream.get();
      EXPECT_OK(communicator.submit(call));
      EXPECT_OK(stream.wait());
      EXPECT_EQ(buffers.difference(), "");
    }
  }
  Mail mail(rank, device);
  group_start();
  EXPECT_OK(mail.send(communicator, (rank + 1) % ranks, 0, 200'000, stream.get()));
  EXPECT_OK(mail.recv(communicator, (rank + ranks - 1) % ranks, 0, 200'000, stream.get()));
  EXPECT_OK(group_end());
  EXPECT_OK(stream.wait());
  mail.check();
}

void expect_transport(const Communicator& communicator, int peer, const std::string& transport) {
  const std::string line = communicator.describe_peers()[static_cast<size_t>(peer)];
  EXPECT_NE(line.find(", " + transport), std::string::npos) << line;
}

// Two processes with these settings.
void expect_transport_with(const std::vector<std::pair<const char*, const char*>>& settings, const char* transport) {
  in_processes(2, [&](const UniqueId& id, int rank) {
    for (const auto& [name, value] : settings) set(name, value);
    Communicator* communicator = join_on_own_gpu(id, 2, rank);
    expect_transport(*communicator, 1 - rank, transport);
    check_all_calls(*communicator, rank);
    EXPECT_OK(Communicator::destroy(communicator));
  });
}

TEST(GpuPeerAccess, ThreadsWithoutItUseHostMemory) {
  emulator().faults().refuse_peers(0, 2);
  GpuRanks ranks({0, 1, 2});
  on_threads(3, [&](int rank) { check_all_calls(ranks[rank], rank); });
  emulator().faults().allow_all_peers();
  expect_transport(ranks[0], 1, "GPU memory");
  expect_transport(ranks[0], 2, "host memory");
  expect_transport(ranks[2], 0, "host memory");
}

// Only one of the two finds out that it cannot map the other's memory.
TEST(GpuPeerAccess, ProcessesAgreeOnIt) {
  in_processes(2, [](const UniqueId& id, int rank) {
    if (rank == 1) emulator().faults().refuse_peers(0, 1);
    Communicator* communicator = join_on_own_gpu(id, 2, rank);
    expect_transport(*communicator, 1 - rank, "host memory");
    check_all_calls(*communicator, rank);
    {
      Integers data(rank, 5000, rank + 1);
      EXPECT_OK(communicator->submit(wide_broadcast(*communicator, data, nullptr)));
      EXPECT_EQ(data.value(), 1);
    }
    EXPECT_OK(Communicator::destroy(communicator));
  });
}

TEST(GpuPeerAccess, P2pDisableLeavesHostMemory) { expect_transport_with({{"NCCL_P2P_DISABLE", "1"}}, "host memory"); }

TEST(GpuPeerAccess, ShmDisableLeavesIt) { expect_transport_with({{"NCCL_SHM_DISABLE", "1"}}, "GPU memory"); }

TEST(GpuPeerAccess, BothDisabledLeaveTheNetwork) {
  expect_transport_with({{"NCCL_SHM_DISABLE", "1"}, {"NCCL_P2P_DISABLE", "1"}}, "tcp");
}

TEST(GpuPeerAccess, ShmDisableWithoutItLeavesTheNetwork) {
  expect_transport_with({{"NCCL_SHM_DISABLE", "1"}, {"THESEUS_EMU_PEER_ACCESS", "0"}}, "tcp");
}

TEST(GpuGeometry, KeepsTheConnectionsOfARankWithinBounds) {
  constexpr uint64_t kMiB = 1 << 20;
  const auto fitted = [](size_t peers, uint64_t gpu_bytes) {
    CudaGeometry geometry;
    geometry.fit(peers, gpu_bytes);
    EXPECT_EQ(geometry.size_of(0).bytes % (2 * kMiB), 0u);
    EXPECT_EQ(geometry.slot_bytes % 64, 0u);
    EXPECT_GE(geometry.slot_bytes, 1024u);
    return geometry;
  };
  EXPECT_EQ(fitted(7, 80'000 * kMiB).slot_bytes, 128u << 10);
  EXPECT_EQ(fitted(7, 80'000 * kMiB).lines, 1025u);
  EXPECT_EQ(fitted(7, 80'000 * kMiB).size_of(0).bytes, 24 * kMiB);
  for (const size_t peers : {1, 15, 71}) EXPECT_LE(peers * fitted(peers, 80'000 * kMiB).size_of(0).bytes, 256 * kMiB);
  EXPECT_LE(7 * fitted(7, 1024 * kMiB).size_of(0).bytes, 64 * kMiB);
  EXPECT_EQ(fitted(7, kMiB).size_of(0).bytes, 2 * kMiB);
}

TEST(GpuPeerAccess, RanksWithLittleMemorySetTheSizeForAll) {
  in_processes(2, [](const UniqueId& id, int rank) {
    if (rank == 1) set("THESEUS_EMU_MEMORY", "64M");
    Communicator* communicator = join_on_own_gpu(id, 2, rank);
    EXPECT_LE(communicator->device_bytes().suspendable, 4u << 20);
    check_all_calls(*communicator, rank);
    EXPECT_OK(Communicator::destroy(communicator));
  });
}

}  // namespace
}  // namespace theseus::peer_access_test
