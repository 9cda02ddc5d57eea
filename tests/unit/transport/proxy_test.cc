// The proxy between kernels and the rails, with threads that do to its memory what kernels do.
#include "transport/gpu/proxy.h"

#include <gtest/gtest.h>

#include <atomic>
#include <cstring>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "base/ids.h"
#include "proxy_testing.h"
#include "tcp_testing.h"
#include "transport/multirail/send_port.h"
#include "transport/rail/egress.h"
#include "transport/rail/flow_counters.h"

namespace theseus::proxy_test {
namespace {

using testing::TcpWorld;

constexpr uint32_t kSlotBytes = 1 << 10;

std::string contents(uint64_t number) {
  return std::string(number % 7 == 0 ? 0 : number * 37 % (kSlotBytes + 1), static_cast<char>('a' + number % 26));
}

// Ranks of one communicator, each with a proxy.
class ProxyWorld {
 public:
  ProxyWorld(int ranks, int rails, const std::function<void(MultiRailOptions&)>& adjust = {})
      : world_(ranks, rails, kSlotBytes, 8, adjust), failures_(static_cast<size_t>(ranks)) {
    for (int rank = 0; rank < ranks; ++rank) {
      links_.push_back(world_.links[static_cast<size_t>(rank)].get());
      proxies_.push_back(std::make_unique<Proxy>(emulator(), 0, std::move(world_.links[static_cast<size_t>(rank)]),
                                                 kSlotBytes, [this, rank](const Status& why) {
                                                   failures_[static_cast<size_t>(rank)] = why;
                                                   abort_.store(true);
                                                 }));
    }
  }
  ~ProxyWorld() {
    for (auto& proxy : proxies_) {
      if (proxy != nullptr) proxy->stop();
    }
  }

  Proxy& operator[](int rank) { return *proxies_[static_cast<size_t>(rank)]; }
  void drop(int rank) { proxies_[static_cast<size_t>(rank)].reset(); }
  // After stop().
  const Status& failure(int rank) const { return failures_[static_cast<size_t>(rank)]; }
  const TcpWorld& tcp() const { return world_; }
  // Only while the proxy has nothing to move.
  MultiRail& links(int rank) { return *links_[static_cast<size_t>(rank)]; }

  ProxyEnd* connect(int rank, const Connection& connection, ProxyOptions options = {}) {
    Result<ProxyEnd*> end = (*this)[rank].connect(connection, std::move(options));
    EXPECT_TRUE(end.ok()) << end.status().message();
    return end.ok() ? *end : nullptr;
  }
  Kernel kernel(const ProxyEnd& end) { return {end.link(), abort_}; }

 private:
  TcpWorld world_;
  std::atomic<bool> abort_{false};
  std::vector<Status> failures_;
  std::vector<MultiRail*> links_;
  std::vector<std::unique_ptr<Proxy>> proxies_;
};

// Messages arrive in order, each with its length and tag, on every rail and channel at once; empty ones too.
TEST(Proxy, MovesMessagesInOrder) {
  constexpr uint64_t kMessages = 300;
  ProxyWorld world(3, 2);
  std::vector<std::thread> kernels;
  std::atomic<int> wrong{0};
  for (int rank = 0; rank < 3; ++rank) {
    for (int16_t rail = 0; rail < 2; ++rail) {
      const int to = (rank + 1) % 3, from = (rank + 2) % 3;
      ProxyEnd* const out = world.connect(rank, {to, /*outgoing=*/true, rail, 3});
      ProxyEnd* const in = world.connect(rank, {from, /*outgoing=*/false, rail, 3});
      world[rank].announce(std::vector<ProxyUse>{{out, 1}, {in, 1}}, kMessages);
      kernels.emplace_back([&world, &wrong, out] {
        Kernel kernel = world.kernel(*out);
        for (uint64_t number = 0; number < kMessages; ++number) {
          if (!kernel.send(contents(number), static_cast<uint32_t>(number * 7919))) ++wrong;
        }
      });
      kernels.emplace_back([&world, &wrong, in] {
        Kernel kernel = world.kernel(*in);
        for (uint64_t number = 0; number < kMessages; ++number) {
          std::string bytes;
          uint32_t tag = 0;
          if (!kernel.recv(bytes, tag) || bytes != contents(number) || tag != (number * 7919 & 0xffff)) ++wrong;
        }
      });
    }
  }
  for (std::thread& kernel : kernels) kernel.join();
  EXPECT_EQ(wrong.load(), 0);
  for (int rank = 0; rank < 3; ++rank) {
    const Status flushed = world[rank].flush(Deadline::after(30));
    EXPECT_TRUE(flushed.ok()) << flushed.message();
  }
}

TEST(Proxy, ConnectionsWithLinesCarryBothProtocols) {
  constexpr uint64_t kMessages = 200;
  const ProxyOptions options{.lines = kSlotBytes / 2 / device::kLineData + 1};
  const auto in_lines = [](uint64_t number) { return number % 3 != 0 && contents(number).size() <= kSlotBytes / 2; };
  ProxyWorld world(2, 1);
  ProxyEnd* const out = world.connect(0, {1, true}, options);
  ProxyEnd* const in = world.connect(1, {0, false}, options);
  world[0].announce(std::vector<ProxyUse>{{out, 1}}, kMessages);
  world[1].announce(std::vector<ProxyUse>{{in, 1}}, kMessages);
  const std::jthread sending([&] {
    Kernel kernel = world.kernel(*out);
    for (uint32_t number = 0; number < kMessages; ++number) {
      EXPECT_TRUE(in_lines(number) ? kernel.send_lines(contents(number), number)
                                   : kernel.send(contents(number), number));
    }
  });
  Kernel kernel = world.kernel(*in);
  for (uint32_t number = 0; number < kMessages; ++number) {
    std::string bytes;
    uint32_t tag = 0;
    in_lines(number) ? kernel.recv_lines(bytes, tag) : (void)kernel.recv(bytes, tag);
    EXPECT_EQ(std::pair(bytes, tag), std::pair(contents(number), number));
  }
}

// The flags of lines come round after 2^32 messages, so those that short messages leave alone must be renewed.
TEST(Proxy, OldLinesAreOverwrittenInTime) {
  std::vector<device::U64> words(size_t{2} * 4 * 2, uint64_t{5} << 32);
  device::Link link{};
  link.lines = words.data();
  link.slot_count = 2;
  link.line_count = 4;
  for (const uint64_t number : {device::kLineSweep + 1, device::kLineSweep + 2})
    MessageLines(link, number).write({}, nullptr);
  for (const device::U64 word : words) EXPECT_GE(word >> 32, device::kLineSweep);
}

TEST(Proxy, TheReceiverFollowsTheSendersRails) {
  constexpr uint64_t kMessages = 400;
  const auto bytes_over = [](int rail) {
    uint64_t bytes = 0;
    for (const FlowSnapshot& flow : snapshot_flows()) bytes += flow.rail == rail ? flow.bytes : 0;
    return bytes;
  };
  const uint64_t before = bytes_over(2);
  ProxyWorld world(2, 3, [](MultiRailOptions& options) { options.failover = false; });
  ProxyEnd* const out = world.connect(0, {1, true}, {.next_rail = [turn = 0]() mutable { return turn++ % 5 % 3; }});
  ProxyEnd* const in = world.connect(1, {0, false}, {.next_rail = [] { return 0; }});
  world[0].announce(std::vector<ProxyUse>{{out, 1}}, kMessages);
  world[1].announce(std::vector<ProxyUse>{{in, 1}}, kMessages);
  Kernel sender = world.kernel(*out), receiver = world.kernel(*in);
  for (uint32_t number = 0; number < kMessages; ++number) {
    const std::string sent(kSlotBytes, static_cast<char>(number));
    std::string bytes;
    uint32_t tag = 0;
    ASSERT_TRUE(sender.send(sent, number) && receiver.recv(bytes, tag));
    ASSERT_EQ(std::pair(bytes, tag), std::pair(sent, number));
  }
  ASSERT_TRUE(world[0].flush(Deadline::after(30)).ok());
  EXPECT_EQ((bytes_over(2) - before) / (kSlotBytes + sizeof(MessageHeader)), (kMessages - ProxyEnd::kSlots) / 5);
}

// A program queues its calls far ahead of the GPU.
TEST(Proxy, ACallKeepsItsUrgencyWhileLaterOnesAreQueued) {
  std::atomic<uint64_t> present{0};
  ProxyWorld world(2, 1, [&present](MultiRailOptions& options) {
    options.background = nullptr;
    options.rank_anew = [&present](uint64_t key) { return Urgency{.key = present = key}; };
  });
  ProxyEnd* const out = world.connect(0, {1, true});
  for (const uint64_t key : {7, 8, 9}) world[0].announce(std::vector<ProxyUse>{{out, 1}}, 2, {.key = key});
  Kernel kernel = world.kernel(*out);
  for (const uint64_t key : {7, 7, 8, 8, 9, 9}) {
    for (present = 0; present == 0;) std::this_thread::yield();
    EXPECT_EQ(present, key);
    const uint64_t taken = __atomic_load_n(out->link().taken, __ATOMIC_ACQUIRE);
    ASSERT_TRUE(kernel.send("message", 0));
    while (__atomic_load_n(out->link().taken, __ATOMIC_ACQUIRE) == taken) std::this_thread::yield();
  }
}

// Failover must not take a slow rail for failed if a healing plan loads it accordingly.
TEST(Proxy, AMessageHasTheLoadOfItsCallWhileLaterOnesAreQueued) {
  ProxyWorld world(2, 2, [](MultiRailOptions& options) { options.background = nullptr; });
  ProxyEnd* const out = world.connect(0, {1, true});
  const auto& port = static_cast<const RailSendPort&>(*world.links(0).send_port(1, 0, 0).value());
  for (const float load : {0.25F, 1.0F, 0.5F}) world[0].announce(std::vector<ProxyUse>{{out, 1, load}}, 2);
  Kernel kernel = world.kernel(*out);
  for (const float load : {0.25F, 0.25F, 1.0F, 1.0F, 0.5F, 0.5F}) {
    const uint64_t taken = __atomic_load_n(out->link().taken, __ATOMIC_ACQUIRE);
    ASSERT_TRUE(kernel.send("message", 0));
    while (__atomic_load_n(out->link().taken, __ATOMIC_ACQUIRE) == taken) std::this_thread::yield();
    EXPECT_EQ(port.load(), load);
  }
}

// Each call sends one message, and two ends take turns. The proxy goes on only when all are posted.
std::vector<uint64_t> keys_in_force_after_a_lag(const std::vector<uint64_t>& announced) {
  std::atomic<uint64_t> present{0};
  std::atomic<bool> posted{false};
  std::vector<uint64_t> keys(announced.size());
  // On a host of its own, no other process holds a message back.
  const Result<std::unique_ptr<Egress>> egress = Egress::open("proxy-test-" + random_id().to_string());
  EXPECT_TRUE(egress.ok());
  ProxyWorld world(3, 1, [&](MultiRailOptions& options) {
    options.egress = egress.ok() ? egress->get() : nullptr;
    options.background = nullptr;
    options.rank_anew = [&present](uint64_t key) { return Urgency{.key = present = key}; };
  });
  std::vector<ProxyEnd*> ends;
  for (const int peer : {1, 2}) {
    ends.push_back(world.connect(0, {peer, true}, {.next_rail = [&, call = size_t(peer - 1)]() mutable {
                                   while (!posted) std::this_thread::yield();
                                   keys[std::exchange(call, call + 2)] = present;
                                   return 0;
                                 }}));
  }
  std::vector<Kernel> kernels = {world.kernel(*ends[0]), world.kernel(*ends[1])};
  for (size_t call = 0; call < announced.size(); ++call) {
    world[0].announce(std::vector<ProxyUse>{{ends[call % 2], 1}}, 1, {.key = announced[call]});
  }
  for (size_t call = 0; call < announced.size(); ++call) EXPECT_TRUE(kernels[call % 2].send("message", 0));
  posted = true;
  EXPECT_TRUE(world[0].flush(Deadline::after(30)).ok());
  return keys;
}

TEST(Proxy, CallsKeepTheirUrgenciesWhenTheProxyLagsBehindTheKernels) {
  for (const std::vector<uint64_t>& keys : {std::vector<uint64_t>{9, 8, 7, 6, 5, 4}, {4, 5, 6, 7, 8, 9}}) {
    EXPECT_EQ(keys_in_force_after_a_lag(keys), keys);
  }
}

// The peer of an earlier call may take its messages only after a later call's have arrived.
TEST(Proxy, AnEndDoesNotWaitForAnEarlierCallThatIsStuck) {
  ProxyWorld world(3, 1);
  ProxyEnd* const stuck = world.connect(0, {1, true});
  ProxyEnd* const out = world.connect(0, {2, true});
  ProxyEnd* const in = world.connect(2, {0, false});
  world[0].announce(std::vector<ProxyUse>{{stuck, 1}}, 1, {.key = 7});
  world[0].announce(std::vector<ProxyUse>{{out, 1}}, 1, {.key = 8});
  world[2].announce(std::vector<ProxyUse>{{in, 1}}, 1);
  std::string bytes;
  uint32_t tag = 0;
  ASSERT_TRUE(world.kernel(*out).send("message", 0) && world.kernel(*in).recv(bytes, tag));
  EXPECT_EQ(bytes, "message");
}

// A sender can fill all slots before the receiver takes any; then it waits.
TEST(Proxy, ASenderWaitsForRoom) {
  ProxyWorld world(2, 1);
  ProxyEnd* const out = world.connect(0, {1, true});
  world[0].announce(std::vector<ProxyUse>{{out, 1}}, 5000);
  std::atomic<int> sent{0};
  std::thread kernel([&] {
    Kernel kernel = world.kernel(*out);
    while (sent < 5000 && kernel.send(std::string(kSlotBytes, 'x'), 1)) ++sent;
  });
  while (sent < static_cast<int>(ProxyEnd::kSlots) + 8) std::this_thread::yield();
  ProxyEnd* const in = world.connect(1, {0, false});
  world[1].announce(std::vector<ProxyUse>{{in, 1}}, 5000);
  Kernel receiver = world.kernel(*in);
  std::string bytes;
  uint32_t tag = 0;
  for (int i = 0; i < 5000 && bytes.size() == (i == 0 ? 0 : kSlotBytes); ++i) {
    if (!receiver.recv(bytes, tag)) break;
  }
  kernel.join();
  EXPECT_EQ(sent.load(), 5000);
}

// A peer that says goodbye when nothing more was announced is no failure; one that does so before is, and is named.
TEST(Proxy, APeerThatLeavesEarlyIsAFailure) {
  ProxyWorld world(2, 1);
  ProxyEnd* const out = world.connect(0, {1, true});
  ProxyEnd* const in = world.connect(1, {0, false});
  world[0].announce(std::vector<ProxyUse>{{out, 1}}, 1);
  world[1].announce(std::vector<ProxyUse>{{in, 1}}, 1);
  Kernel sender = world.kernel(*out), receiver = world.kernel(*in);
  std::string bytes;
  uint32_t tag = 0;
  EXPECT_TRUE(sender.send("all there is", 5));
  EXPECT_TRUE(receiver.recv(bytes, tag));
  EXPECT_EQ(bytes, "all there is");
  EXPECT_TRUE(world[0].flush(Deadline::after(30)).ok());
  world.drop(0);
  EXPECT_TRUE(world[1].flush(Deadline::after(30)).ok());
  world[1].announce(std::vector<ProxyUse>{{in, 1}}, 1);
  EXPECT_FALSE(receiver.recv(bytes, tag));
  world[1].stop();
  EXPECT_EQ(world.failure(1).code(), Code::RemoteError) << world.failure(1).message();
  EXPECT_NE(world.failure(1).message().find("rank 0"), std::string::npos) << world.failure(1).message();
  EXPECT_FALSE(world[1].flush(Deadline::after(30)).ok());
}

// An abort, and an end, do not wait for messages that are outstanding.
TEST(Proxy, AbortEndsWhatIsOutstanding) {
  ProxyWorld world(2, 1);
  ProxyEnd* const in = world.connect(1, {0, false});
  world[1].announce(std::vector<ProxyUse>{{in, 1}}, 10);
  world[1].abort();
  EXPECT_EQ(world[1].flush(Deadline::never()).code(), Code::InvalidUsage);
  EXPECT_EQ(world[1].connect({0, true}).status().code(), Code::InvalidUsage);
  ProxyEnd* const out = world.connect(0, {1, true});
  world[0].announce(std::vector<ProxyUse>{{out, 1}}, 10);
  world[0].stop();
  EXPECT_TRUE(world.failure(0).ok());
  EXPECT_TRUE(world.failure(1).ok());  // the aborting side needs no callback
}

// A word that no kernel writes is caught before it is followed.
TEST(Proxy, AMessageLongerThanASlotIsAFailure) {
  ProxyWorld world(2, 1);
  ProxyEnd* const out = world.connect(0, {1, true});
  __atomic_store_n(out->link().posted, device::posted_word(1, 0, kSlotBytes + 16), __ATOMIC_RELEASE);
  world[0].announce(std::vector<ProxyUse>{{out, 1}}, 1);
  EXPECT_EQ(world[0].flush(Deadline::never()).code(), Code::InternalError);
}

// Where no connection can be, connect() says so, and the proxy goes on.
TEST(Proxy, RefusesAConnectionToAnInvalidRank) {
  ProxyWorld world(2, 1);
  EXPECT_EQ(world[0].connect({7, true}).status().code(), Code::InternalError);
  EXPECT_NE(world.connect(0, {1, true}), nullptr);
}

}  // namespace
}  // namespace theseus::proxy_test
