// What a verbs stack refuses. The emulator must be as strict as the real one.
#include "drivers/verbs/queues.h"

#include <array>

#include "world.h"

namespace theseus::verbs {
namespace {

class VerbsQueues : public ::testing::Test {
 protected:
  struct End {
    explicit End(const Port& port)
        : queue(CompletionQueue::make(port, 64, 0).value()),
          pair(QueuePair::make(port, queue, 4, 4, 0).value()),
          readable(Registration::make(port, bytes.data(), bytes.size(), Registration::Access::Read).value()),
          writable(Registration::make(port, bytes.data(), bytes.size(), Registration::Access::RemoteWrite).value()) {}
    uint64_t address() const { return reinterpret_cast<uintptr_t>(bytes.data()); }

    std::array<uint8_t, 64> bytes = {};
    std::shared_ptr<CompletionQueue> queue;
    std::shared_ptr<QueuePair> pair;
    std::unique_ptr<Registration> readable, writable;
  };

  void connect() {
    ASSERT_TRUE(from_.pair->connect(to_.pair->address(), {}).ok());
    ASSERT_TRUE(to_.pair->connect(from_.pair->address(), {}).ok());
  }
  Write good() const {
    return {1, 7, {from_.address(), 64, from_.readable->local_key()}, to_.address(), to_.writable->remote_key()};
  }
  static abi::Completion next(const End& end) {
    abi::Completion completion{};
    const Deadline deadline = Deadline::after(30);
    while (end.queue->poll({&completion, 1}).empty() && !deadline.expired()) ::poll(nullptr, 0, 1);
    EXPECT_FALSE(deadline.expired());
    return completion;
  }
  void expect_failure(const Write& write, const std::string& why) {
    connect();
    from_.bytes.fill(1);
    ASSERT_TRUE(from_.pair->write(write).ok());
    EXPECT_EQ(failure_of(next(from_)).message(), why);
    EXPECT_EQ(to_.bytes, decltype(to_.bytes){});
  }

  End from_{testing::port_of(0, 0)};
  End to_{testing::port_of(1, 0)};
};

TEST_F(VerbsQueues, AWriteCompletesAtBothEnds) {
  connect();
  from_.bytes.fill(1);
  ASSERT_TRUE(from_.pair->write(good()).ok());
  EXPECT_EQ(next(from_).status, 0);
  EXPECT_EQ(immediate_of(next(to_)), 7U);
  EXPECT_EQ(to_.bytes, from_.bytes);
}

TEST_F(VerbsQueues, AWrongLocalKeyFails) {
  Write write = good();
  write.from.key ^= 0x7700;
  // Soft-RoCE flushes the request without naming the cause.
  expect_failure(write, testing::on_real_verbs() ? "Work Request Flushed Error" : "local protection error");
}

TEST_F(VerbsQueues, MemoryWithoutRemoteAccessIsNotWritten) {
  Write write = good();
  write.remote_key = to_.readable->remote_key();
  expect_failure(write, "remote access error");
}

TEST_F(VerbsQueues, NothingIsWrittenBeyondARegion) {
  Write write = good();
  ++write.to;
  expect_failure(write, "remote access error");
}

TEST_F(VerbsQueues, StatesAndQueueLimitsHold) {
  EXPECT_FALSE(from_.pair->write(good()).ok());
  EXPECT_FALSE(from_.pair->post_receives(64).ok());
  connect();
  EXPECT_FALSE(from_.pair->connect(to_.pair->address(), {}).ok());
  EXPECT_FALSE(QueuePair::make(testing::port_of(0, 0), from_.queue, 1 << 24, 4, 0).ok());
}

TEST_F(VerbsQueues, RoceAndInfinibandDoNotMix) {
  PairAddress peer = to_.pair->address();
  peer.port.ethernet = false;
  const Status refused = from_.pair->connect(peer, {});
  EXPECT_NE(refused.message().find("rxe0_0 cannot connect GID 10.0.0.1 to 10.0.0.2"), std::string::npos)
      << refused.message();
  EXPECT_NE(refused.message().find("NCCL_IB_HCA"), std::string::npos);
}

}  // namespace
}  // namespace theseus::verbs
