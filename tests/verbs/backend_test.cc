// The multi-rail layer over the verbs backend.
#include <sys/wait.h>
#include <unistd.h>

#include <cstring>
#include <random>

#include "bootstrap/frames.h"
#include "unit/transport/tcp_testing.h"
#include "world.h"

namespace theseus {
namespace {

using testing::CheckedStream;
using testing::VerbsWorld;

TEST(VerbsBackend, KeepsOrderAndContents) {
  VerbsWorld world;
  world.open_all();
  world.stream(0, 0, 1);
  world.exchange(80);
}

TEST(VerbsBackend, SendsFromRegisteredBuffers) {
  VerbsWorld world;
  world.stream(0, 0).use_registered_buffers();
  world.exchange(100);
}

TEST(VerbsBackend, AForkedChildReadsRegisteredMemory) {
  std::vector<char> buffer(size_t{1} << 20, 7);
  VerbsWorld world;
  ASSERT_TRUE(world.ranks[0]->register_memory({buffer.data(), buffer.size(), {}, nullptr}).ok());
  const pid_t child = fork();
  if (child == 0) _exit(std::ranges::count(buffer, 7) == std::ssize(buffer) ? 0 : 1);
  int status = -1;
  ASSERT_EQ(waitpid(child, &status, 0), child);
  EXPECT_EQ(status, 0);
}

// libibverbs is loaded once, so this needs a process of its own.
TEST(EmulatedOldKernel, AForkedChildKeepsTheProgramsMemory) {
  const auto register_and_fork = [] {
    setenv("VERBS_OLD_KERNEL", "1", 1);
    std::vector<char> buffer(size_t{1} << 20, 7);
    VerbsWorld world;
    (void)world.ranks[0]->register_memory({buffer.data(), buffer.size(), {}, nullptr});
    const pid_t child = fork();
    if (child == 0) _exit(std::ranges::count(buffer, 7) == std::ssize(buffer) ? 0 : 1);
    int status = -1;
    _exit(waitpid(child, &status, 0) == child && status == 0 ? 0 : 1);
  };
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  EXPECT_EXIT(register_and_fork(), ::testing::ExitedWithCode(0), "");
}

TEST(VerbsBackend, ALateReceiverHoldsTheSenderUp) {
  VerbsWorld world(1);
  CheckedStream& stream = world.stream(0, 0);
  stream.full_size = true;
  stream.reading = false;
  stream.total = 120;
  world.run_until([&] { return stream.sent > 40; });
  for (int turn = 0; turn < 200; ++turn) ASSERT_TRUE(world.step().ok());
  EXPECT_LT(stream.sent, stream.total);
  stream.reading = true;
  world.exchange(0);
}

// More than the receiver's ring holds, and the receiver has not even opened its port.
TEST(VerbsBackend, WhatARankSentBeforeItEndedArrives) {
  constexpr size_t kBytes = 100'000;
  constexpr int kMessages = 8;
  VerbsWorld world(1, kBytes);
  SendPort& send = **world.ranks[0]->send_port(1, 0, 0);
  for (int message = 0; message < kMessages; ++message) {
    std::memset(send.acquire(kBytes), message, kBytes);
    send.commit(kBytes);
  }
  ASSERT_TRUE(world.ranks[0]->flush(Deadline::after(60)).ok());
  world.ranks[0].reset();
  RecvPort& recv = **world.ranks[1]->recv_port(0, 0, 0);
  for (int expected = 0; expected < kMessages; ++expected) {
    const Result<const Message*> message = testing::await_message(*world.ranks[1], recv);
    ASSERT_TRUE(message.ok()) << message.status().message();
    EXPECT_EQ(std::string(static_cast<const char*>((*message)->data), kBytes),
              std::string(kBytes, static_cast<char>(expected)));
    recv.release();
  }
  EXPECT_EQ(testing::await_failure(*world.ranks[1], recv).code(), Code::RemoteError);
}

TEST(VerbsBackend, NamesAReceiverThatIsGone) {
  VerbsWorld world(1);
  world.stream(0, 0);
  world.exchange(1);
  world.streams.clear();
  world.ranks.pop_back();
  SendPort& send = **world.ranks[0]->send_port(1, 0, 0);
  Status status;
  for (const Deadline deadline = Deadline::after(30); status.ok() && !deadline.expired(); status = world.step()) {
    if (send.acquire(8) != nullptr) send.commit(8);
  }
  EXPECT_EQ(status.code(), Code::RemoteError);
  EXPECT_NE(status.message().find("rank 1"), std::string::npos) << status.message();
  EXPECT_NE(status.message().find("rxe0_0"), std::string::npos) << status.message();
}

class VerbsParking : public ::testing::Test {
 protected:
  ~VerbsParking() override { set_budget(nullptr); }

  static void set_budget(const char* bytes) {
    bytes == nullptr ? unsetenv("THESEUS_IB_PINNED_BYTES") : setenv("THESEUS_IB_PINNED_BYTES", bytes, 1);
    reload_settings();
  }
  // Sets the budget only now, so that nothing was parked before.
  static void until_parked(VerbsWorld& world, size_t budget = 0) {
    ASSERT_GT(verbs::Ring::registered_bytes(), budget);
    set_budget(std::to_string(budget).c_str());
    world.run_until([budget] { return verbs::Ring::registered_bytes() <= budget; });
    const Deadline later = Deadline::after(0.3);
    world.run_until([&] { return later.expired(); });
    set_budget(nullptr);
  }
};

TEST_F(VerbsParking, IdleConnectionsKeepNothingRegisteredAndGoOnLater) {
  VerbsWorld world;
  world.open_all();
  world.streams[0].use_registered_buffers();
  for (int round = 0; round < 2; ++round) {
    world.exchange(20);
    until_parked(world);
  }
  world.exchange(20);
}

TEST_F(VerbsParking, UnreadMessagesSurvive) {
  VerbsWorld world(1);
  CheckedStream& stream = world.stream(0, 0);
  world.exchange(1);
  stream.full_size = true;
  stream.reading = false;
  stream.total += 12;
  world.run_until([&] { return stream.sent == stream.total; });
  until_parked(world);
  stream.reading = true;
  world.exchange(40);
}

TEST_F(VerbsParking, ConnectionsWithinTheBudgetStay) {
  constexpr size_t kBudget = 12 << 20;  // of 16 MiB. Both ends are in this process, and each parks for itself
  VerbsWorld world(1);
  for (int channel = 0; channel < 16; ++channel) world.stream(0, 0, channel);
  world.exchange(2);
  until_parked(world, kBudget);
  EXPECT_GE(verbs::Ring::registered_bytes(), kBudget / 3);
  world.exchange(2);
}

TEST_F(VerbsParking, AParkedRailStillTakesOver) {
  VerbsWorld world;
  world.stream(0, 0);
  world.exchange(10);
  until_parked(world);
  world.link(1, 0, LinkState::Silent);
  world.exchange(20);
  EXPECT_GT(world.flow(0).rescued_messages.load(), 0U);
}

class VerbsFailover : public ::testing::TestWithParam<LinkState> {};

TEST_P(VerbsFailover, AnotherRailTakesOverUntilTheNicReturns) {
  VerbsWorld world;
  world.open_all();
  world.streams[0].use_registered_buffers();
  world.streams[1].use_unregistered_buffers();
  world.exchange(20);
  world.link(1, 0, GetParam());
  world.exchange(40);
  EXPECT_GT(world.flow(0).rescued_messages.load(), 0U);
  world.link(1, 0, LinkState::Up);
  const Deadline deadline = Deadline::after(60);
  while (world.flow(0).suspect.load() > 0 && !deadline.expired() && !HasFailure()) world.exchange(1);
  EXPECT_EQ(world.flow(0).suspect.load(), 0);
}

TEST_P(VerbsFailover, TcpTakesOverFromTheLastRail) {
  VerbsWorld world;
  world.open_all();
  world.exchange(10);
  world.link(0, 0, GetParam());
  world.link(1, 1, GetParam());
  world.exchange(40);
  world.link(0, 0, LinkState::Up);
  world.exchange(40);
}

INSTANTIATE_TEST_SUITE_P(Faults, VerbsFailover, ::testing::Values(LinkState::Down, LinkState::Silent),
                         [](const auto& info) { return info.param == LinkState::Down ? "Down" : "Silent"; });

TEST(VerbsBackend, LinksThatFlapLoseNothing) {
  std::mt19937_64 random(6);
  VerbsWorld world;
  world.open_all();
  world.streams[0].recalls = true;
  world.streams[0].use_registered_buffers();
  world.streams[1].use_registered_buffers();
  world.streams[2].use_unregistered_buffers();
  for (int round = 0; round < 24 && !HasFailure(); ++round) {
    for (CheckedStream& stream : world.streams) stream.total += random() % 12;
    for (uint64_t turn = random() % 150; turn > 0; --turn) ASSERT_TRUE(world.step().ok());
    const LinkState states[] = {LinkState::Up, LinkState::Up, LinkState::Down, LinkState::Silent};
    world.link(static_cast<int>(random() % 2), round % 2, states[random() % 4]);
  }
  world.exchange(0);
}

TEST(VerbsBackend, EachClassHasItsQueuePair) {
  VerbsWorld world(1);
  CheckedStream& stream = world.stream(0, 0);
  for (int round = 0; round < 30; ++round) {
    Urgency urgency;
    urgency.mark.priority = static_cast<uint8_t>(round % 3 * 16);
    world.ranks[0]->set_urgency(urgency);
    world.exchange(3);
  }
  EXPECT_EQ(stream.received, 90U);
  if (!testing::on_real_verbs()) {
    EXPECT_EQ(EMULATOR(emulated_verbs_classes)("rxe0_0"), 0b10101);
  }
}

using EmulatedFirmware = testing::OnEmulator;

TEST_F(EmulatedFirmware, SlowSetUpIsNoFailureAndHoldsNoOtherConnectionUp) {
  EMULATOR(emulated_verbs_stall)("rxe1_0");
  VerbsWorld world;
  world.stream(0, 0).total = 1;
  const Deadline beyond_standstill = Deadline::after(3.5);
  world.run_until([&] { return beyond_standstill.expired(); });
  CheckedStream& other = world.stream(0, 1);
  other.total = 1;
  world.run_until([&] { return other.done(); });
  EXPECT_EQ(EMULATOR(emulated_verbs_end_stall)(), 0);
  world.exchange(20);
}

using EmulatedAccess = testing::OnEmulator;

TEST_F(EmulatedAccess, PeersWriteOnlyTheReceiversRingOfTheirOwnCommunicator) {
  const auto exposure = [](int rank, uint64_t address) {
    void* domain = nullptr;
    const int flags = EMULATOR(emulated_verbs_access)(testing::device_name(rank, 0).c_str(),
                                                      std::bit_cast<const void*>(address), &domain);
    EXPECT_GE(flags, 0);
    return std::pair((flags & verbs::abi::kRemoteWrite) != 0, domain);
  };
  VerbsWorld worlds[2] = {VerbsWorld(1), VerbsWorld(1)};
  std::set<void*> domains;
  for (VerbsWorld& world : worlds) {
    world.stream(0, 0);
    world.exchange(3);
    EmulatedTraffic last;
    EMULATOR(emulated_verbs_traffic)(testing::device_name(0, 0).c_str(), &last);
    EXPECT_FALSE(exposure(0, last.from).first);
    EXPECT_TRUE(exposure(1, last.to).first);
    domains.insert(exposure(1, last.to).second);
  }
  EXPECT_EQ(domains.size(), 2U);
}

TEST(VerbsBackend, MalformedFramesEndTheConnection) {
  using verbs::Signal;
  const std::pair<Signal, std::string> frames[] = {
      {Signal::Data, WireWriter().number(uint64_t{1}).raw("a gap").take()},
      {Signal::Reset, WireWriter().number(uint64_t{1} << 40).take()},
      {Signal::Reset, WireWriter().number(uint64_t{8}).number(uint64_t{0}).number(uint64_t{9}).take()},
      {Signal::Open, "short"},
      {Signal::Opened, ""},
      {Signal::Attach, "short"},
  };
  for (const auto& [signal, payload] : frames) {
    VerbsWorld world(1);
    const Socket socket = world.impersonate(verbs::kMinRingBytes);
    VerbsWorld::signal(socket, signal, payload);
    const Status status = testing::await_failure(*world.ranks[1], **world.ranks[1]->recv_port(0, 0, 0));
    EXPECT_NE(status.message().find("malformed frame"), std::string::npos) << status.message();
  }
}

TEST(VerbsBackend, RefusesAnAbsurdRing) {
  const VerbsWorld world(1);
  const Socket socket = world.impersonate(uint64_t{1} << 40);
  const Deadline deadline = Deadline::after(30);
  Result<Frame> answer = recv_frame(socket, 64, deadline);
  while (answer.ok() && answer->type > UINT8_MAX) answer = recv_frame(socket, 64, deadline);  // heartbeats
  ASSERT_TRUE(answer.ok()) << answer.status().message();
  EXPECT_EQ(answer->type, static_cast<uint32_t>(verbs::Signal::Close));
}

}  // namespace
}  // namespace theseus
