// Messages between hosts that come from the caller's memory or go there, and the registration of that memory.
#include <gtest/gtest.h>

#include <cstring>
#include <string>
#include <vector>

#include "transport/host_ranges.h"
#include "unit/transport/fake_world.h"

namespace theseus::buffers_test {
namespace {

using testing::FakeWorld;

class CallersBuffers : public ::testing::Test {
 protected:
  std::string next_message() {
    const Message* message = nullptr;
    world_.run_until([&] { return (message = recv_.peek()) != nullptr; });
    if (message == nullptr) return "nothing";
    std::string bytes(static_cast<const char*>(message->data), message->bytes);
    last_data_ = message->data;
    recv_.release();
    return bytes;
  }
  void send(const std::string& bytes) { send_.commit(bytes.copy(static_cast<char*>(send_.acquire(9)), 9)); }
  void send_from(std::string& memory) {
    ASSERT_TRUE(send_.post_reference(memory.data(), memory.size()));
    ASSERT_EQ(next_message(), memory);
    ASSERT_TRUE(send_.recall(send_.posted(), Recall::Now));
  }

  FakeWorld world_{2};
  SendPort& send_ = **world_.rank(0).send_port(1, 0, 0);
  RecvPort& recv_ = **world_.rank(1).recv_port(0, 0, 0);
  const void* last_data_ = nullptr;
};

TEST_F(CallersBuffers, ARecalledBufferIsNotReadForAResend) {
  send("first");
  EXPECT_EQ(next_message(), "first");
  world_.network.set_rate(0, 0);
  std::string memory(20'000, 'a');
  ASSERT_TRUE(send_.post_reference(memory.data(), memory.size()));
  ASSERT_TRUE(send_.recall(send_.posted(), Recall::WhenSent));
  memory.assign(memory.size(), 'b');
  EXPECT_EQ(next_message(), std::string(20'000, 'a'));
}

TEST_F(CallersBuffers, OnlyAnImmediateRecallCopiesWhatIsUnsent) {
  std::string memory(30'000, 'a');
  while (send_.post_reference(memory.data(), memory.size())) {
  }
  EXPECT_FALSE(send_.recall(send_.posted(), Recall::WhenSent));
  ASSERT_TRUE(send_.recall(send_.posted(), Recall::Now));
  memory.assign(memory.size(), 'b');
  for (uint64_t left = send_.posted(); left > 0; --left) ASSERT_EQ(next_message(), std::string(30'000, 'a'));
}

TEST_F(CallersBuffers, AMessageGoesToItsBufferIfItHasOneThatItFits) {
  std::string memory(16, 'x');
  recv_.post_buffer(memory.data(), 4);
  recv_.post_buffer(nullptr, 0);
  recv_.post_buffer(&memory[8], 4);
  for (const char* text : {"too long", "none", "fits"}) send(text);
  for (const char* text : {"too long", "none", "fits"}) EXPECT_EQ(next_message(), text);
  EXPECT_EQ(last_data_, &memory[8]);
  EXPECT_EQ(memory, "xxxxxxxxfitsxxxx");
}

TEST_F(CallersBuffers, AreNotWrittenAfterAShutdown) {
  std::string memory(9, 'x');
  recv_.post_buffer(memory.data(), memory.size());
  world_.rank(1).shut_down();
  send("late");
  for (int tick = 0; tick < 10; ++tick) (void)world_.step();
  EXPECT_EQ(recv_.peek(), nullptr);
  EXPECT_EQ(memory, "xxxxxxxxx");
}

TEST_F(CallersBuffers, AHostRangeIsRegisteredOnceForAsLongAsItLasts) {
  std::string memory(1000, 'a');
  send_from(memory);
  EXPECT_EQ(world_.network.registrations, 0);
  for (const int registrations : {1, 2}) {  // the second range has the first one's address
    HostRanges::add(memory.data(), memory.size());
    send_from(memory);
    send_from(memory);
    HostRanges::remove(memory.data());
    send_from(memory);
    EXPECT_EQ(world_.network.registrations, registrations);
  }
}

TEST_F(CallersBuffers, RegistrationsMustNotOverlap) {
  std::vector<char> memory(300);
  MultiRail& links = world_.rank(0);
  ASSERT_TRUE(links.register_memory({&memory[100], 100}).ok());
  EXPECT_EQ(links.register_memory({&memory[199], 2}).status().code(), Code::InvalidArgument);
  EXPECT_EQ(links.register_memory({memory.data(), 101}).status().code(), Code::InvalidArgument);
  EXPECT_TRUE(links.register_memory({&memory[200], 100}).ok());
}

TEST(GpuBuffers, AFailedCopyForAResendFailsTheSender) {
  testing::CountedGpu gpu;
  gpu.fails = true;
  FakeWorld world(2);
  world.stream(0, 0).use_registered_buffers(&gpu);
  world.queue(100);
  world.run_for(10);
  world.network.set_rate(0, 0);
  Status status;
  for (int tick = 0; tick < 10'000 && status.ok(); ++tick) status = world.step();
  EXPECT_EQ(status.message(), "the GPU has fallen off the bus");
}

TEST(HostRanges, AStartThatIsAddedTwiceKeepsItsShorterLength) {
  std::vector<char> memory(100);
  HostRanges::add(memory.data(), 100);
  const uint64_t first = HostRanges::find(&memory[90], 10).id;
  EXPECT_NE(first, 0U);
  EXPECT_EQ(HostRanges::find(&memory[90], 11).id, 0U);
  HostRanges::add(memory.data(), 50);
  HostRanges::remove(memory.data());
  EXPECT_EQ(HostRanges::find(&memory[90], 10).id, 0U);
  EXPECT_GT(HostRanges::find(memory.data(), 50).id, first);
  HostRanges::remove(memory.data());
  EXPECT_EQ(HostRanges::find(memory.data(), 1).id, 0U);
}

}  // namespace
}  // namespace theseus::buffers_test
