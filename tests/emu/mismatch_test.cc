// Ranks on GPUs that call different things: every rank is told both calls, wherever its program is by then.
#include <gtest/gtest.h>

#include <thread>

#include "drivers/cuda/emu/emu.h"
#include "gpu_ranks.h"

namespace theseus {
namespace {

class GpuMismatch : public ::testing::Test {
 protected:
  static constexpr int kRanks = 3;

  GpuMismatch() {
    const std::vector<int32_t> ones(100, 1);
    for (int rank = 0; rank < kRanks; ++rank) {
      memory_.push_back(std::make_unique<testing::GpuMemory>(rank, ones.data(), ones.size() * sizeof ones[0]));
    }
  }
  ~GpuMismatch() override {
    for (int rank = 0; rank < kRanks; ++rank) EXPECT_OK(Communicator::abort(ranks_.take(rank)));
  }

  void call(int rank, size_t count, Collective collective = Collective::AllReduce, int root = 0) {
    CollectiveCall made;
    made.collective = collective;
    made.send = made.recv = memory_[static_cast<size_t>(rank)]->at();
    made.count = count;
    made.type = DataType::Int32;
    made.root = root;
    made.stream = ranks_.stream(rank).get();
    (void)ranks_[rank].submit(made).ok();  // it may know of the failure already
  }

  void expect_all_are_told(std::initializer_list<const char*> words) {
    for (int rank = 0; rank < kRanks; ++rank) {
      EXPECT_OK(ranks_.stream(rank).wait());
      const Deadline deadline = Deadline::after(60);
      while (ranks_[rank].async_error().ok() && !deadline.expired()) std::this_thread::yield();
      const Status told = ranks_[rank].async_error();
      EXPECT_EQ(told.code(), Code::InvalidUsage);
      for (const char* word : words) EXPECT_NE(told.message().find(word), std::string::npos) << told.message();
    }
  }

  testing::GpuRanks ranks_{{0, 1, 2}};
  std::vector<std::unique_ptr<testing::GpuMemory>> memory_;
};

TEST_F(GpuMismatch, IsNamedBehindLaterCalls) {
  testing::on_threads(kRanks, [&](int rank) {
    for (int request = 1; request <= 20; ++request) call(rank, request == 3 && rank == 1 ? 12 : 10);
  });
  expect_all_are_told({"rank 1 runs AllReduce of 12 int32, sum", "AllReduce of 10 int32, sum", "request 3"});
}

// Each rank takes itself for the root and succeeds; only the next call finds their messages.
TEST_F(GpuMismatch, IsNamedWhereItBegan) {
  testing::on_threads(kRanks, [&](int rank) {
    call(rank, 10, Collective::Broadcast, rank);
    call(rank, 10);
  });
  expect_all_are_told({"runs Broadcast of 10 int32, root", "request 1"});
}

TEST_F(GpuMismatch, OfACallWithoutElementsIsNamed) {
  testing::on_threads(kRanks, [&](int rank) {
    call(rank, 0, rank == 0 ? Collective::Reduce : Collective::AllReduce);  // differs, and does no harm
    call(rank, rank == 2 ? 0 : 10);
    call(rank, 10);
  });
  expect_all_are_told({"rank 2 runs AllReduce of 0 int32", "AllReduce of 10 int32", "request 2"});
}

// All ranks have made the same calls, so the histories cannot name one.
TEST_F(GpuMismatch, OfGraphsEndsWithAdvice) {
  auto& emulator = testing::emulator();
  testing::on_threads(kRanks, [&](int rank) {
    const cuda::Stream stream = ranks_.stream(rank).get();
    EXPECT_OK(emulator.begin_capture(rank, stream));
    call(rank, 10);
    const auto graph = emulator.end_capture(rank, stream);
    ASSERT_TRUE(graph.ok()) << graph.status().message();
    if (rank != 1) EXPECT_OK(emulator.replay(rank, *graph, stream));
    call(rank, 10);
  });
  expect_all_are_told({"mismatched calls", "replay CUDA graphs"});
}

}  // namespace
}  // namespace theseus
