// Payloads that NICs move from buffer to buffer, in host memory and a GPU's.
#include "transport/verbs/placement.h"

#include <random>

#include "base/env.h"
#include "unit/transport/proxy_testing.h"
#include "world.h"

namespace theseus::verbs {
namespace {

using testing::CheckedStream;
using testing::CountedGpu;
using testing::VerbsWorld;

constexpr Offer kOffer{.sequence = 3, .address = 1000, .key = 7, .capacity = 100};

TEST(VerbsPlacements, AnOfferedPayloadIsPlacedAndItsHeaderIsNot) {
  Placements placements;
  placements.add_offer(kOffer);
  placements.add_payload(3, {64, 164});
  EXPECT_EQ(placements.target_of(0, 500).bytes, 64U);
  EXPECT_EQ(placements.target_of(0, 500).address, 0U);
  EXPECT_EQ(placements.target_of(74, 500).bytes, 90U);
  EXPECT_EQ(placements.target_of(74, 500).address, 1010U);
  EXPECT_EQ(placements.target_of(164, 500).address, 0U);
}

TEST(VerbsPlacements, WhatIsSentAgainGoesToTheRing) {
  Placements placements;
  placements.add_offer(kOffer);
  placements.add_payload(3, {64, 164});
  ASSERT_NE(placements.target_of(64, 100).address, 0U);
  const std::vector<Range> placed = placements.reset(80);
  ASSERT_EQ(placed.size(), 1U);
  EXPECT_EQ(std::pair(placed[0].begin, placed[0].end), std::pair(uint64_t{64}, uint64_t{80}));
  placements.add_offer(kOffer);
  EXPECT_EQ(placements.target_of(80, 84).address, 0U);
}

TEST(VerbsPlacements, APayloadWaitsForItsOfferOrALaterOne) {
  Placements placements;
  placements.expect_offers();
  placements.add_payload(2, {64, 128});
  placements.add_payload(3, {192, 293});
  EXPECT_EQ(placements.target_of(64, 500).bytes, 0U);
  EXPECT_TRUE(placements.waits_at(64));
  placements.add_offer(kOffer);  // too short for the second
  EXPECT_EQ(placements.target_of(64, 500).bytes, 500U);
}

TEST(VerbsGpuDirect, TheProcessorCopiesNothingEvenForALateReceiver) {
  const CountedGpu gpu;
  VerbsWorld world(1);  // no other rail that a stalled machine could fail over to
  for (const auto& rank : world.ranks) rank->post_all_buffers();
  CheckedStream& stream = world.stream(0, 0);
  stream.use_registered_buffers(&gpu);
  world.exchange(40);
  stream.reading = false;
  stream.total += 40;
  for (int turn = 0; turn < 100; ++turn) ASSERT_TRUE(world.step().ok());
  stream.reading = true;
  world.exchange(0);
  EXPECT_EQ(gpu.copies, 0);
}

TEST(VerbsGpuDirect, LinksThatFlapLoseNothing) {
  std::mt19937_64 random(7);
  const CountedGpu gpu;
  VerbsWorld world;
  for (const auto& rank : world.ranks) rank->post_all_buffers();
  world.open_all();
  for (CheckedStream& stream : world.streams) stream.use_registered_buffers(&gpu);
  for (int round = 0; round < 12 && !HasFailure(); ++round) {
    for (CheckedStream& stream : world.streams) stream.total += random() % 12;
    for (uint64_t turn = random() % 150; turn > 0; --turn) ASSERT_TRUE(world.step().ok());
    const LinkState states[] = {LinkState::Up, LinkState::Up, LinkState::Down, LinkState::Silent};
    world.link(static_cast<int>(random() % 2), round % 2, states[random() % 4]);
  }
  world.link(0, 0, LinkState::Down);
  world.exchange(8);
}

TEST(VerbsGpuDirect, FailoverNeedsTheDriverOnlyWhenAllNicsAreDown) {
  const CountedGpu gpu;
  VerbsWorld world;
  for (const auto& rank : world.ranks) rank->post_all_buffers();
  world.open_all();
  for (CheckedStream& stream : world.streams) stream.use_registered_buffers(&gpu);
  world.exchange(8);
  world.link(0, 0, LinkState::Down);
  world.exchange(8);
  EXPECT_EQ(gpu.copies, 0);
  world.link(0, 1, LinkState::Down);
  world.exchange(8);
  EXPECT_GT(gpu.copies, 0);
}

// The sender's NIC goes on repeating its write while the link is silent, and succeeds when the link returns.
TEST(VerbsPlacements, ALateWriteMissesABufferThatWasHandedOut) {
  constexpr size_t kBytes = 20'000;
  std::string buffer(kBytes, 0);
  VerbsWorld world;
  world.open_all();
  world.exchange(5);
  ASSERT_TRUE(world.ranks[1]->register_memory({buffer.data(), kBytes}).ok());
  RecvPort& recv = **world.ranks[1]->recv_port(0, 0, 0);
  SendPort& send = **world.ranks[0]->send_port(1, 0, 0);
  world.streams.clear();
  const auto run_for = [&world](double seconds) {
    world.run_until([deadline = Deadline::after(seconds)] { return deadline.expired(); });
  };
  recv.post_buffer(buffer.data(), kBytes);
  run_for(0.1);
  world.link(1, 0, LinkState::Silent);
  std::memset(send.acquire(kBytes), 'a', kBytes);
  send.commit(kBytes);
  world.run_until([&] { return recv.peek() != nullptr; });
  EXPECT_EQ(buffer, std::string(kBytes, 'a'));
  recv.release();
  buffer.assign(kBytes, 'b');
  world.link(1, 0, LinkState::Up);
  run_for(0.5);
  EXPECT_EQ(buffer, std::string(kBytes, 'b'));
}

TEST(VerbsGpuDirect, WithOneHardwareQueueACopyThatNoNicCanMakeIsAnError) {
  setenv("CUDA_DEVICE_MAX_CONNECTIONS", "1", 1);
  setenv("THESEUS_HEARTBEAT_TIMEOUT", "0.05", 1);
  reload_settings();
  const Status status = NicCopies().copy({}, {}).status();
  EXPECT_EQ(status.code(), Code::RemoteError);  // failover would try again after a SystemError
  EXPECT_NE(status.message().find("NCCL_NET_GDR_LEVEL=LOC"), std::string::npos);
  unsetenv("CUDA_DEVICE_MAX_CONNECTIONS");
  unsetenv("THESEUS_HEARTBEAT_TIMEOUT");
  reload_settings();
}

// The parameter is NCCL_NET_GDR_LEVEL. An emulated GPU is as far from every NIC as can be.
class VerbsProxy : public ::testing::TestWithParam<const char*> {
 protected:
  VerbsProxy() {
    setenv("NCCL_NET_GDR_LEVEL", GetParam(), 1);
    reload_settings();
  }
  ~VerbsProxy() override {
    unsetenv("NCCL_NET_GDR_LEVEL");
    reload_settings();
  }
};

TEST_P(VerbsProxy, KernelsExchangeMessagesWhileARailFails) {
  constexpr uint64_t kMessages = 60;
  const auto contents = [](uint64_t number) {
    return std::string(number * 4099 % (CheckedStream::kSlotBytes + 1), static_cast<char>('a' + number % 26));
  };
  VerbsWorld world;
  std::atomic<bool> failed{false};
  const auto on_failure = [&failed](const Status& why) {
    ADD_FAILURE() << why.message();
    failed = true;
  };
  Proxy sender(proxy_test::emulator(), 0, std::move(world.ranks[0]), CheckedStream::kSlotBytes, on_failure);
  Proxy receiver(proxy_test::emulator(), 1, std::move(world.ranks[1]), CheckedStream::kSlotBytes, on_failure);
  ProxyEnd* const out = sender.connect({1, /*outgoing=*/true}).value();
  ProxyEnd* const in = receiver.connect({0, /*outgoing=*/false}).value();
  const auto kind = GetParam() == std::string("SYS") ? cuda::PointerKind::Device : cuda::PointerKind::Pinned;
  for (const ProxyEnd* end : {out, in}) EXPECT_EQ(proxy_test::emulator().pointer_info(end->link().slots)->kind, kind);
  sender.announce(std::vector<ProxyUse>{{out, 1}}, kMessages);
  receiver.announce(std::vector<ProxyUse>{{in, 1}}, kMessages);
  std::atomic<bool> done{false};
  const std::jthread watchdog([&] {
    for (const Deadline deadline = Deadline::after(60); !done && !failed; ::poll(nullptr, 0, 10)) {
      if (deadline.expired()) on_failure(deadline.status("waiting for the kernels"));
    }
  });
  std::thread sending([&] {
    proxy_test::Kernel kernel(out->link(), failed);
    for (uint64_t number = 0; number < kMessages && kernel.send(contents(number), 0); ++number) {
    }
  });
  proxy_test::Kernel kernel(in->link(), failed);
  std::string bytes;
  uint32_t tag = 0;
  for (uint64_t number = 0; number < kMessages && kernel.recv(bytes, tag); ++number) {
    EXPECT_TRUE(bytes == contents(number)) << number;
    if (number == kMessages / 2) world.link(0, 0, LinkState::Down);
  }
  done = true;
  sending.join();
  EXPECT_TRUE(sender.flush(Deadline::after(60)).ok());
}

INSTANTIATE_TEST_SUITE_P(Levels, VerbsProxy, ::testing::Values("SYS", "PXB"),
                         [](const auto& info) { return std::string(info.param); });

}  // namespace
}  // namespace theseus::verbs
