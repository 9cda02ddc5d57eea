// The error messages for GPU failures: one sentence with the cause and the way out, from the call that hits it, after
// which the process can go on.
#include <gtest/gtest.h>

#include "drivers/cuda/emu/emu.h"
#include "engines/cuda/execution/cuda_kernels.h"
#include "strict.h"

namespace theseus {
namespace {

using testing::driver;
using testing::GpuMemory;
using testing::GpuRanks;

cuda::EmulatorFaults& faults() { return testing::emulator().faults(); }

void expect_sentence(const Status& refused, Code code, const std::vector<std::string>& words) {
  EXPECT_EQ(refused.code(), code) << refused.message();
  for (const std::string& word : words) {
    EXPECT_NE(refused.message().find(word), std::string::npos) << "'" << word << "' is not in: " << refused.message();
  }
  EXPECT_EQ(refused.message().find('\n'), std::string::npos) << refused.message();
}

// Of all ranks, in one group.
Status reduce(GpuRanks& ranks) {
  std::vector<int64_t> ones(100, 1);
  std::vector<std::unique_ptr<GpuMemory>> memory;
  std::vector<CollectiveCall> calls;
  for (int rank = 0; rank < ranks.size(); ++rank) {
    memory.push_back(std::make_unique<GpuMemory>(ranks.device(rank), ones.data(), 800));
    CollectiveCall call;
    call.send = call.recv = memory.back()->at();
    call.count = 100;
    call.type = DataType::Int32;
    calls.push_back(call);
  }
  return ranks.run(calls);
}

TEST(GpuMessages, OutOfMemoryAtTheStart) {
  faults().fail_allocations(0, 1);
  expect_sentence(Communicator::init_all(1, {0}).status(), Code::UnhandledCudaError, {"pinned memory", "ulimit -l"});
  faults().fail_allocations(1, 1);
  expect_sentence(Communicator::init_all(1, {0}).status(), Code::UnhandledCudaError,
                  {"out of memory", "device 0", "THESEUS_EMU_MEMORY"});
  GpuRanks ranks({0, 0});
  EXPECT_OK(reduce(ranks));
}

TEST(GpuMessages, OutOfMemoryForConnections) {
  const uint64_t left = driver().device_info(3)->memory_bytes - testing::emulator().allocated_bytes(3);
  const Result<void*> most = driver().allocate(3, left - (1 << 20));
  ASSERT_TRUE(most.ok()) << most.status().message();
  const Status refused = Communicator::init_all(2, {3, 0}).status();
  EXPECT_OK(driver().release(3, *most));
  expect_sentence(refused, Code::UnhandledCudaError, {"connections", "out of memory", "THESEUS_EMU_MEMORY"});
}

TEST(GpuMessages, NoCompiler) {
  // Kernels of its own, since those of communicators stay once they are made.
  CudaKernels kernels(driver(), *driver().device_info(0), KernelFiles(""));
  faults().fail_compilers(0, 100);
  const Status refused = kernels.interpreter().status();
  faults().fail_compilers(0, 0);
  expect_sentence(refused, Code::UnhandledCudaError, {"kernels need a compiler", "THESEUS_EMU_COMPILER"});
}

TEST(GpuMessages, ALaunchThatFails) {
  GpuRanks ranks({0, 0});
  EXPECT_OK(reduce(ranks));
  faults().fail_launches(0, 1);
  expect_sentence(reduce(ranks), Code::UnhandledCudaError, {"launch of kernel"});
}

}  // namespace
}  // namespace theseus
