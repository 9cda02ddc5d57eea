// Registered buffers: peers map them without anyone waiting, read them in place, and unmap them again.
#include <gtest/gtest.h>

#include <fstream>
#include <string>

#include "base/env.h"
#include "engines/cuda/execution/cuda_kernels.h"
#include "strict.h"
#include "unit/runtime/transfer_telemetry.h"

namespace theseus::registered_test {
namespace {

using testing::driver;
using testing::GpuStream;

constexpr size_t kCount = 400'001;  // beyond LL, and uneven
constexpr size_t kBytes = kCount * sizeof(int32_t);

// Of this process: emulated GPU memory that it has mapped, and the part of it that it has touched.
struct Footprint {
  size_t mappings = 0;
  size_t resident_kb = 0;
};
Footprint footprint() {
  Footprint found;
  std::ifstream maps("/proc/self/smaps");
  bool counts = false;
  for (std::string line; std::getline(maps, line);) {
    if (line.find("theseus-emu") != std::string::npos) {
      counts = true;
      ++found.mappings;
    } else if (line.starts_with("Rss:") && std::exchange(counts, false)) {
      found.resident_kb += std::stoul(line.substr(4));
    }
  }
  return found;
}

// An AllReduce in place; emulated memory is the host's.
void expect_sum(Communicator& communicator, GpuStream& stream, int32_t* data, size_t count, int round) {
  const int ranks = communicator.ranks();
  for (size_t i = 0; i < count; ++i) data[i] = static_cast<int32_t>(i) + communicator.rank() + round;
  EXPECT_OK(communicator.submit(
      {.send = data, .recv = data, .count = count, .type = DataType::Int32, .stream = stream.get()}));
  EXPECT_OK(stream.wait());
  for (size_t i = 0; i < count; ++i) {
    ASSERT_EQ(data[i], (static_cast<int32_t>(i) + round) * ranks + ranks * (ranks - 1) / 2) << i;
  }
}

// Small calls, which touch no slot, until the ranks have had their turns to map, answer or unmap.
void let_ranks_poll(Communicator& communicator) {
  for (int turn = 0; turn < 4; ++turn) {
    std::this_thread::sleep_for(std::chrono::milliseconds(2));
    EXPECT_OK(communicator.barrier());
  }
}

TEST(GpuRegistered, PeersReadInPlaceAndUnmapAfterwards) {
  testing::in_processes(3, [](const UniqueId& id, int rank) {
    Communicator& communicator = *testing::join_on_own_gpu(id, 3, rank);
    {
      GpuStream stream(rank);
      auto* const data = static_cast<int32_t*>(*mem_alloc(kBytes));
      let_ranks_poll(communicator);
      ASSERT_TRUE(communicator.register_buffer(data, kBytes));
      let_ranks_poll(communicator);
      expect_sum(communicator, stream, data, kCount, 0);
      // Each slot of a link is used in turn, so only staged calls go on touching new memory.
      const Footprint lending = footprint();
      for (int round = 1; round < 3; ++round) expect_sum(communicator, stream, data, kCount, round);
      const size_t in_place = footprint().resident_kb - lending.resident_kb;

      communicator.deregister_buffer(data);
      let_ranks_poll(communicator);
      EXPECT_EQ(footprint().mappings, lending.mappings - 2);
      const size_t before = footprint().resident_kb;
      for (int round = 3; round < 5; ++round) expect_sum(communicator, stream, data, kCount, round);
      EXPECT_GT(footprint().resident_kb - before, 2 * in_place + kBytes / 1024);
      EXPECT_OK(mem_free(data));
    }
    EXPECT_OK(Communicator::destroy(&communicator));
  });
}

// The tree order of eight ranks adds four of them into Scratch.
TEST(GpuRegistered, UnevenChunksMayEndWithTheMapping) {
  testing::in_processes(8, [](const UniqueId& id, int rank) {
    constexpr size_t kMapped = 1 << 19, kSkipped = 4;
    setenv("THESEUS_EMU_DEVICES", "8", 1);
    setenv("THESEUS_DETERMINISTIC", "tree", 1);
    reload_settings();
    Communicator& communicator = *testing::join_on_own_gpu(id, 8, rank);
    {
      GpuStream stream(rank);
      auto* const data = static_cast<int32_t*>(*mem_alloc(kMapped * sizeof(int32_t)));
      ASSERT_TRUE(communicator.register_buffer(data, kMapped * sizeof(int32_t)));
      let_ranks_poll(communicator);
      expect_sum(communicator, stream, data + kSkipped, kMapped - kSkipped, 0);
      expect_sum(communicator, stream, data, kMapped - kSkipped, 1);
      communicator.deregister_buffer(data);
      EXPECT_OK(mem_free(data));
    }
    EXPECT_OK(Communicator::destroy(&communicator));
  });
}

// Rank 0 runs straight code, which takes only aligned operands, while the buffer of rank 1 is not aligned.
TEST(GpuRegistered, UnalignedBuffersMeetGeneratedKernels) {
  testing::in_processes(2, [](const UniqueId& id, int rank) {
    constexpr size_t kEven = 1 << 18;
    setenv("THESEUS_KERNELS", "generated", 1);
    reload_settings();
    Communicator& communicator = *testing::join_on_own_gpu(id, 2, rank);
    {
      GpuStream stream(rank);
      auto* const data = static_cast<int32_t*>(*mem_alloc(kBytes));
      CudaKernels& kernels = CudaKernels::of(driver(), *driver().device_info(rank));
      expect_sum(communicator, stream, data, kEven, 0);
      kernels.settle();
      let_ranks_poll(communicator);
      for (int round = 1; round < 4; ++round) expect_sum(communicator, stream, data + rank, kEven, round);
      EXPECT_GT(kernels.generated(), 0U);
      ASSERT_TRUE(communicator.register_buffer(data, kBytes));
      let_ranks_poll(communicator);
      for (int round = 4; round < 8; ++round)
        expect_sum(communicator, stream, data + (round % 2 == 0 ? 0 : rank), kEven, round);
      communicator.deregister_buffer(data);
      EXPECT_OK(mem_free(data));
    }
    EXPECT_OK(Communicator::destroy(&communicator));
  });
}

TEST(GpuRegistered, OneRankAloneMayRegisterAndFreeAtAnyTime) {
  testing::in_processes(2, [](const UniqueId& id, int rank) {
    Communicator& communicator = *testing::join_on_own_gpu(id, 2, rank);
    for (int round = 0; round < 8; ++round) {
      GpuStream stream(rank);
      auto* const data = static_cast<int32_t*>(*mem_alloc(kBytes));
      const bool lends = round % 2 == rank && communicator.register_buffer(data, kBytes);
      EXPECT_EQ(lends, round % 2 == rank);
      for (int call = 0; call <= round % 4; ++call) expect_sum(communicator, stream, data + call, kCount - 4, call);
      if (lends) communicator.deregister_buffer(data);
      EXPECT_OK(mem_free(data));
    }
    EXPECT_OK(Communicator::destroy(&communicator));
  });
}

// Freeing such memory while a peer has it open is undefined in CUDA.
TEST(GpuRegistered, OrdinaryMemoryIsNotLent) {
  testing::GpuRanks ranks({0, 1});
  testing::Integers data(0, 1 << 19, 1);
  EXPECT_FALSE(ranks[0].register_buffer(data.at(), 100));
  EXPECT_OK(driver().set_current_device(0));
  void* const mappable = *mem_alloc(100);
  EXPECT_FALSE(ranks[0].register_buffer(mappable, size_t{1} << 30));
  EXPECT_TRUE(ranks[0].register_buffer(mappable, 100));
  ranks[0].deregister_buffer(mappable);
  EXPECT_OK(mem_free(mappable));
}

}  // namespace
}  // namespace theseus::registered_test
