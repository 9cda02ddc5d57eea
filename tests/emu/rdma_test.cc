// Registered buffers between hosts, over the emulated libibverbs, which checks the key of every access.
#include <dlfcn.h>
#include <gtest/gtest.h>

#include <filesystem>
#include <fstream>
#include <iterator>
#include <string>

#include "base/env.h"
#include "strict.h"

namespace theseus::rdma_test {
namespace {

constexpr size_t kBlock = 1 << 16;  // elements

std::filesystem::path verbs_library() {
  return std::filesystem::canonical("/proc/self/exe").parent_path() / "verbs" / "libibverbs.so.1";
}

class RdmaRank {
 public:
  RdmaRank(const UniqueId& id, int ranks, int rank, int per_host, const char* level)
      : log_(std::filesystem::temp_directory_path() / ("theseus-rdma-" + std::to_string(getpid()))), stream_(rank % 3) {
    const std::pair<const char*, std::string> settings[] = {{"THESEUS_HOST", "rdma-" + std::to_string(rank / per_host)},
                                                            {"THESEUS_NET", "verbs"},
                                                            {"THESEUS_ALGO", "rail_rings"},
                                                            {"NCCL_SOCKET_IFNAME", "=lo"},
                                                            {"NCCL_NET_GDR_LEVEL", level},
                                                            {"NCCL_DEBUG", "INFO"},
                                                            {"NCCL_DEBUG_SUBSYS", "INIT,NET"},
                                                            {"NCCL_DEBUG_FILE", log_},
                                                            {"VERBS_WIRE", "emu-" + std::to_string(getppid())},
                                                            {"VERBS_PROCESS", std::to_string(rank)},
                                                            {"VERBS_HOSTS", "1"},
                                                            {"VERBS_NICS", "2"}};
    for (const auto& [name, value] : settings) setenv(name, value.c_str(), 1);
    reload_settings();
    EXPECT_NE(dlopen(verbs_library().c_str(), RTLD_NOW), nullptr);
    EXPECT_OK(testing::driver().set_current_device(rank % 3));
    communicator = Communicator::init(id, ranks, rank, {}).value();
    bytes = kBlock * static_cast<size_t>(ranks) * sizeof(int32_t);
    data = static_cast<int32_t*>(*mem_alloc(bytes));
  }
  ~RdmaRank() {
    EXPECT_OK(mem_free(data));
    EXPECT_OK(Communicator::destroy(communicator));
    std::filesystem::remove(log_);
  }
  RdmaRank(const RdmaRank&) = delete;
  RdmaRank& operator=(const RdmaRank&) = delete;

  // In place, for blocks of `count` elements. Emulated memory is the host's.
  void expect_right(Collective collective, size_t count, int round) {
    const auto ranks = static_cast<size_t>(communicator->ranks()), rank = static_cast<size_t>(communicator->rank());
    for (size_t i = 0; i < ranks * count; ++i) data[i] = static_cast<int32_t>(i + rank) + round;
    const bool gathers = collective == Collective::AllGather, scatters = collective == Collective::ReduceScatter;
    EXPECT_OK(communicator->submit({.collective = collective,
                                    .send = data + (gathers ? rank * count : 0),
                                    .recv = data + (scatters ? rank * count : 0),
                                    .count = gathers || scatters ? count : ranks * count,
                                    .type = DataType::Int32,
                                    .stream = stream_.get()}));
    EXPECT_OK(stream_.wait());
    for (size_t i = scatters ? rank * count : 0; i < (scatters ? rank + 1 : ranks) * count; ++i) {
      const size_t right = gathers ? i + i / count + round : (i + round) * ranks + ranks * (ranks - 1) / 2;
      ASSERT_EQ(data[i], static_cast<int32_t>(right)) << name_of(collective) << " of " << count << ", element " << i;
    }
  }

  void expect_all_right(int round) {
    for (const Collective collective : {Collective::AllGather, Collective::AllReduce, Collective::ReduceScatter}) {
      for (const size_t count : {kBlock, kBlock - 3, size_t{5}}) expect_right(collective, count, round);
    }
  }

  bool has_logged(const std::string& text) const {
    std::ifstream file(log_);
    return std::string(std::istreambuf_iterator<char>(file), {}).find(text) != std::string::npos;
  }

  Communicator* communicator = nullptr;
  int32_t* data = nullptr;
  size_t bytes = 0;

 private:
  const std::filesystem::path log_;
  testing::GpuStream stream_;
};

class GpuRdma : public ::testing::Test {
 protected:
  void SetUp() override {
    if (!std::filesystem::exists(verbs_library())) GTEST_SKIP() << "no emulated libibverbs: install libibverbs-dev";
  }
};

void check_registered(int ranks, int per_host) {
  testing::in_processes(ranks, [=](const UniqueId& id, int rank) {
    constexpr const char* kInPlace = "from a registered buffer";
    RdmaRank own(id, ranks, rank, per_host, "SYS");
    own.expect_all_right(0);
    EXPECT_FALSE(own.has_logged(kInPlace));
    // The last rank alone goes on through its slots.
    const bool lends = rank + 1 < ranks;
    for (int round = 1; round < 5; ++round) {
      if (lends && round % 2 == 1) {
        EXPECT_TRUE(own.communicator->register_buffer(own.data, own.bytes));
      }
      own.expect_all_right(round);
      if (lends && round % 2 == 0) own.communicator->deregister_buffer(own.data);
    }
    EXPECT_EQ(own.has_logged(kInPlace), lends);
    own.expect_all_right(5);
  });
}

TEST_F(GpuRdma, NicsReadRegisteredBuffersInPlace) { check_registered(3, 1); }
TEST_F(GpuRdma, NicsAndNeighboursReadTheSameBuffer) { check_registered(4, 2); }

// Slices begin at multiples of 128 bytes, so that of many micro-batches the last has none for some.
TEST_F(GpuRdma, EmptyMessagesAtTheEndOfARegisteredBuffer) {
  testing::in_processes(2, [](const UniqueId& id, int rank) {
    setenv("THESEUS_SLOT_BYTES", "1024", 1);
    setenv("NCCL_MAX_CTAS", "4", 1);
    RdmaRank own(id, 2, rank, 1, "SYS");
    for (size_t count = 9216; count <= 16384; count += 512) {
      ASSERT_TRUE(own.communicator->register_buffer(own.data, 2 * count * sizeof(int32_t)));
      own.expect_right(Collective::AllGather, count, 0);
      own.communicator->deregister_buffer(own.data);
    }
    EXPECT_TRUE(own.has_logged("from a registered buffer"));
  });
}

TEST_F(GpuRdma, WithoutGpuDirectABufferIsNotLent) {
  testing::in_processes(2, [](const UniqueId& id, int rank) {
    RdmaRank own(id, 2, rank, 1, "PXB");
    EXPECT_FALSE(own.communicator->register_buffer(own.data, own.bytes));
    EXPECT_TRUE(own.has_logged("in place: the distance from RDMA port"));
    own.expect_all_right(0);
  });
}

}  // namespace
}  // namespace theseus::rdma_test
