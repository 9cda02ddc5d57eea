// Driver calls that wait for the device while its kernels wait for a peer. A test here hangs, or times out, if the
// library makes such a call, or needs a driver that the program has blocked.
#include <gtest/gtest.h>

#include "base/env.h"
#include "engines/cuda/execution/cuda_kernels.h"
#include "runtime/impl.h"
#include "strict.h"
#include "unit/runtime/rank_processes.h"

namespace theseus::blocking_test {
namespace {

using namespace testing;

// Rank 0 launches and blocks its driver. Only then does rank 1 make its first call.
template <class Call>
void with_late_rank(const Call& call) {
  in_processes(2, [&](const UniqueId& id, int rank) {
    Communicator* communicator = join_on_own_gpu(id, 2, rank);
    {
      GpuStream stream(rank);
      Integers first(rank, 700'000, rank + 1), second(rank, 700'000, 0);
      const int32_t right = call(*communicator, first, second, stream.get());
      block_driver(rank);
      EXPECT_OK(communicator->async_error());
      EXPECT_EQ(second.value(), right);
    }
    EXPECT_OK(Communicator::destroy(communicator));
  });
}

TEST(GpuLateRank, JoinsACollective) {
  with_late_rank([](Communicator& ranks, Integers& in, Integers& out, cuda::Stream stream) {
    CollectiveCall call = in.sum(stream);
    call.recv = out.at();
    if (ranks.rank() == 1) come_late();
    EXPECT_OK(ranks.submit(call));
    return 3;
  });
}

TEST(GpuLateRank, SendsAndReceives) {
  with_late_rank([](Communicator& ranks, Integers& in, Integers& out, cuda::Stream stream) {
    const int peer = 1 - ranks.rank();
    if (ranks.rank() == 1) come_late();
    group_start();
    EXPECT_OK(ranks.send(in.at(), 700'000, DataType::Int32, peer, stream));
    EXPECT_OK(ranks.recv(out.at(), 700'000, DataType::Int32, peer, stream));
    EXPECT_OK(group_end());
    return peer + 1;
  });
}

TEST(GpuLateRank, JoinsAPlanWithMoreChannelsThanWereMadeAtFirst) {
  with_late_rank([](Communicator& ranks, Integers& in, Integers& out, cuda::Stream stream) {
    CollectiveCall call = wide_broadcast(ranks, in, stream);
    call.recv = out.at();
    if (ranks.rank() == 1) come_late();
    EXPECT_OK(ranks.submit(call));
    return 1;
  });
}

// The first message takes pinned memory, and the thread of rank 1 has chosen no device.
TEST(GpuLateRank, NeedsOnlyItsOwnDevice) {
  GpuRanks ranks({0, 1});
  Integers data[2] = {{0, 10, 0}, {1, 10, 7}};
  on_threads(2, [&](int rank) {
    if (rank == 1) come_late();
    EXPECT_OK(rank == 0 ? ranks[0].recv(data[0].at(), 10, DataType::Int32, 1)
                        : ranks[1].send(data[1].at(), 10, DataType::Int32, 0));
    block_driver(rank);
  });
  EXPECT_EQ(data[0].value(), 7);
}

// The monitor's thread is blocked too, so it cannot be the one that ends the kernel.
TEST(GpuBlockedDriver, DoesNotHideThatThePeerDied) {
  in_processes(
      2,
      [](const UniqueId& id, int rank) {
        Communicator* communicator = join_on_own_gpu(id, 2, rank);
        GpuStream stream(rank);
        Integers data(rank, 10, 1);
        if (rank == 0) EXPECT_OK(communicator->submit(data.sum(stream.get())));
        if (rank == 1) come_late();
        kill_when_all_arrive(/*victim=*/1, rank, 2);
        block_driver(rank);
        EXPECT_EQ(communicator->async_error().code(), Code::RemoteError);
        EXPECT_OK(Communicator::abort(communicator));
      },
      /*killed=*/1);
}

TEST(GpuBlockedDriver, DoesNotStopTheTimeout) {
  GpuRanks ranks({0, 1});
  Integers data(0, 10, 1);
  ranks[0].set_timeout(0.3);
  EXPECT_OK(ranks[0].submit(data.sum(ranks.stream(0).get())));
  block_driver(0);
  EXPECT_EQ(ranks[0].async_error().code(), Code::Timeout);
}

// Fresh processes, which have loaded nothing. The first send of a stage comes while its collective waits for the peer,
// which first wants that message.
TEST(GpuLoading, TheFirstSendDoesNotWaitForARunningKernel) {
  in_processes(2, [](const UniqueId& id, int rank) {
    Communicator* sums = join_on_own_gpu(id, 2, rank);
    Communicator* messages = *sums->split(0, rank, nullptr);
    {
      GpuStream first(rank), second(rank);
      Integers data(rank, 10, 1), message(rank, 10, rank);
      if (rank == 1) {
        EXPECT_OK(messages->recv(message.at(), 10, DataType::Int32, 0, second.get()));
        EXPECT_OK(second.wait());
      }
      EXPECT_OK(sums->submit(data.sum(first.get())));
      if (rank == 0) EXPECT_OK(messages->send(message.at(), 10, DataType::Int32, 1, second.get()));
      EXPECT_OK(first.wait());
      EXPECT_EQ(data.value(), 2);
      EXPECT_EQ(message.value(), 0);
    }
    for (Communicator* communicator : {messages, sums}) EXPECT_OK(Communicator::destroy(communicator));
  });
}

// One thread drives both ranks. The kernel of rank 0's plan is compiled while its interpreter waits for rank 1.
TEST(GpuLoading, AGeneratedKernelWaitsUntilNothingRuns) {
  in_processes(1, [](const UniqueId&, int) {
    setenv("THESEUS_KERNELS", "generated", 1);
    reload_settings();
    GpuRanks ranks({0, 0});
    CudaKernels& kernels = CudaKernels::of(driver(), *driver().device_info(0));
    Integers data[2] = {{0, 10, 1}, {0, 10, 1}};
    EXPECT_OK(ranks[0].submit(data[0].sum(ranks.stream(0).get())));
    kernels.settle();
    EXPECT_EQ(kernels.generated(), 0u);
    EXPECT_OK(ranks[1].submit(data[1].sum(ranks.stream(1).get())));
    while (kernels.generated() == 0) {
      ASSERT_TRUE(ranks.run({data[0].sum(), data[1].sum()}).ok());
      std::this_thread::sleep_for(std::chrono::milliseconds(10));
    }
  });
}

// A communicator that has made one call and is idle since must not keep memory from being freed.
TEST(GpuFree, GoesOnBesideAnIdleCommunicator) {
  GpuRanks ranks({0, 1});
  Integers data[2] = {{0, 10, 1}, {1, 10, 1}};
  EXPECT_OK(ranks.run({data[0].sum(), data[1].sum()}));
  captured(0, ranks.stream(0).get(), [&] { EXPECT_OK(ranks[0].submit(data[0].sum(ranks.stream(0).get()))); });
  block_driver(0);
  block_driver(1);
  for (int turn = 0; turn < 8; ++turn) {
    const Result<void*> memory = mem_alloc(driver().device_info(0)->memory_bytes / 2);
    ASSERT_TRUE(memory.ok()) << memory.status().message();
    EXPECT_OK(mem_free(*memory));
  }
}

// Rank 0 is always first, but a loaded machine may make rank 1 too late at times.
TEST(GpuFree, RanksThatEndTogetherLeaveNothing) {
  in_processes(2, [](const UniqueId& id, int rank) {
    Communicator* parent = join_on_own_gpu(id, 2, rank);
    EXPECT_OK(parent->barrier());
    const uint64_t before = emulator().allocated_bytes(rank);
    uint64_t least = UINT64_MAX;
    for (int round = 0; round < 5; ++round) {
      Communicator* child = *parent->split(0, rank, nullptr);
      if (rank == 1) std::this_thread::sleep_for(std::chrono::milliseconds(30));
      EXPECT_OK(Communicator::destroy(child));
      least = std::min(least, emulator().allocated_bytes(rank));
    }
    EXPECT_EQ(least, before);
    EXPECT_OK(Communicator::destroy(parent));
  });
}

// A free would wait for the other program's kernel here, which stands for one of the real NCCL.
TEST(GpuFree, IsNeverPartOfACollective) {
  GpuRanks ranks({0, 1});
  GpuStream foreign(0);
  std::vector<std::unique_ptr<Integers>> data;
  for (const size_t count : {1000, 30'000, 300'000}) {
    for (int rank = 0; rank < 2; ++rank) data.push_back(std::make_unique<Integers>(rank, count, 1));
  }
  std::atomic<bool> open{false};
  const auto hold = [](void* flag) { static_cast<std::atomic<bool>*>(flag)->wait(false); };
  EXPECT_OK(ranks.run({data[0]->sum(), data[1]->sum()}));
  EXPECT_OK(driver().call_host(0, foreign.get(), hold, &open));
  for (size_t first = 0; first < data.size(); first += 2) {
    for (int rank = 0; rank < 2; ++rank)
      Communicator::Impl::of(ranks[rank]).engines.first_path()->engine().resources().set_budget(0);
    EXPECT_OK(ranks.run({data[first]->sum(), data[first + 1]->sum()}));
  }
  open.store(true);
  open.notify_all();
  EXPECT_OK(foreign.wait());
}

// The receives' lists, and the abort word, are pinned memory, and freeing that waits for every device.
TEST(GpuFree, OfOneCommunicatorDoesNotWaitForAnother) {
  GpuRanks waiting({0, 1});
  Integers data[2] = {{0, 10, 1}, {1, 10, 1}};
  {
    GpuRanks ending({2, 3});
    Integers message[2] = {{2, 10, 1}, {3, 10, 0}};
    EXPECT_OK(ending[0].send(message[0].at(), 10, DataType::Int32, 1, ending.stream(0).get()));
    EXPECT_OK(ending[1].recv(message[1].at(), 10, DataType::Int32, 0, ending.stream(1).get()));
    EXPECT_OK(waiting[0].submit(data[0].sum(waiting.stream(0).get())));
  }
  EXPECT_OK(waiting[1].submit(data[1].sum(waiting.stream(1).get())));
  EXPECT_OK(waiting.stream(0).wait());
  EXPECT_EQ(data[0].value(), 2);
}

// Memory that cudaMallocAsync returns during a capture does not exist until the graph runs.
TEST(GpuBuffersOfAGraph, NeedNotBeKnownToTheDriver) {
  GpuRanks ranks({0});
  std::vector<int32_t> unknown(10, 1);
  const CollectiveCall call{.send = unknown.data(),
                            .recv = unknown.data(),
                            .count = 10,
                            .type = DataType::Int32,
                            .stream = ranks.stream(0).get()};
  EXPECT_EQ(ranks[0].submit(call).code(), Code::InvalidArgument);
  captured(0, ranks.stream(0).get(), [&] { EXPECT_OK(ranks[0].submit(call)); });
}

}  // namespace
}  // namespace theseus::blocking_test
