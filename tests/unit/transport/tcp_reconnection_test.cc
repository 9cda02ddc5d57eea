// Real TCP connections that are reset or forgotten. simulation_test.cc covers the same rules under many more faults.
#include <gtest/gtest.h>

#include <chrono>
#include <memory>
#include <string>
#include <thread>

#include "transport/inbox.h"
#include "unit/transport/fake_world.h"
#include "unit/transport/tcp_testing.h"

namespace theseus::tcp_reconnection_test {
namespace {

using testing::CheckedStream;

class TcpReconnection : public ::testing::TestWithParam<int> {
 protected:
  TcpReconnection()
      : departures(std::make_shared<Departures>(2)),
        world(2, GetParam(), CheckedStream::kSlotBytes, 8,
              [this](MultiRailOptions& options) { options.departures = departures; }),
        stream(sender(), receiver(), 0, 0, 0) {}

  MultiRail& sender() { return *world.links[0]; }
  MultiRail& receiver() { return *world.links[1]; }
  void reset_all() const {
    for (int rail = 0; rail < GetParam(); ++rail) world.break_connections(rail);
  }
  RailSendPort& port() { return static_cast<RailSendPort&>(**sender().send_port(1, 0, 0)); }
  // The sender makes no call after this.
  void send_one_more_unread() {
    stream.total = 1;
    stream.full_size = true;
    run_until([&] { return stream.done() && !port().unsettled(); });
    stream.total = 2;
    run_until([&] { return stream.sent == 2 && !port().unsettled(); }, false);
    ASSERT_TRUE(sender().lend().ok());
  }
  // As a proxy does that has acknowledged bytes, and then closes or resets its connections.
  void lose_unread_bytes(int rail, bool resets) const {
    world.for_each_end(rail, false, [resets](int fd) {
      while (syscall(SYS_recvfrom, fd, nullptr, 1 << 20, MSG_TRUNC, nullptr, nullptr) > 0) continue;
      const sockaddr reset{.sa_family = AF_UNSPEC, .sa_data = {}};
      return (resets ? syscall(SYS_connect, fd, &reset, sizeof reset) : syscall(SYS_shutdown, fd, SHUT_WR)) == 0;
    });
  }
  void expect_the_loss_to_be_named() {
    const Status failure = testing::await_failure(receiver(), **receiver().recv_port(0, 0, 0));
    EXPECT_EQ(failure.code(), Code::RemoteError);
    EXPECT_NE(failure.message().find("bytes that TCP had acknowledged: look for a proxy"), std::string::npos)
        << failure.message();
  }
  template <class Done>
  void run_until(const Done& done, bool receiving = true) {
    stream.reading = receiving;
    for (const Deadline deadline = Deadline::after(60); !done() && !HasFailure();) {
      stream.step();
      ASSERT_EQ(sender().progress().message(), "");
      ASSERT_EQ(receiving ? receiver().progress().message() : "", "");
      ASSERT_FALSE(deadline.expired());
    }
  }

  std::shared_ptr<Departures> departures;
  testing::TcpWorld world;
  CheckedStream stream;
};

TEST_P(TcpReconnection, SurvivesResetsOfAllConnectionsUnderLoad) {
  stream.total = 2000;
  for (uint64_t count = 100; count < stream.total; count += 100) {
    run_until([&] { return stream.received >= count; });
    reset_all();
  }
  run_until([&] { return stream.done(); });
}

TEST_P(TcpReconnection, AReceiverThatIsAwayFindsWhatEachConnectionDelivered) {
  for (int resets = 0; resets < 5; ++resets) {
    ++stream.total;
    run_until([&] { return stream.sent == stream.total && !sender().pending(); }, false);
    reset_all();
  }
  run_until([&] { return stream.done(); });
}

TEST_P(TcpReconnection, ARankThatLeavesFirstDeliversItsLastMessage) {
  stream.total = 1;
  run_until([&] { return stream.done(); });
  world.forget_connections(0);
  stream.total = 2;
  stream.step();
  ASSERT_TRUE(sender().flush(Deadline::after(60)).ok());
  reset_all();
  ASSERT_TRUE(MultiRail::deliver(*departures, Deadline::after(60)).ok());
  sender().shut_down();
  for (const Deadline deadline = Deadline::after(60); !stream.done() && !deadline.expired();) {
    (void)receiver().progress();  // fails once all is read, since the sender has closed
    stream.step();
  }
  EXPECT_TRUE(stream.done());
}

TEST_P(TcpReconnection, ReplacesConnectionsThatAFirewallHasForgotten) {
  stream.total = 50;
  run_until([&] { return stream.done(); });
  // The stream does not wait for the spare connection on the other rail, which the watch thread accepts.
  for (int rail = 0; rail < GetParam(); ++rail)
    run_until([&] { return world.for_each_end(rail, false, [](int) { return true; }) > 0; });
  for (int rail = 0; rail < GetParam(); ++rail) ASSERT_GT(world.forget_connections(rail), 0);
  stream.total = 100;
  run_until([&] { return stream.done(); });
}

TEST_P(TcpReconnection, BytesThatAProxyLosesInAResetFailTheReceiver) {
  send_one_more_unread();
  for (int rail = 0; rail < GetParam(); ++rail) lose_unread_bytes(rail, /*resets=*/true);
  expect_the_loss_to_be_named();
}

TEST_P(TcpReconnection, BytesThatAProxyLosesInACloseFailTheReceiver) {
  send_one_more_unread();
  for (int rail = 0; rail < GetParam(); ++rail) lose_unread_bytes(rail, /*resets=*/false);
  expect_the_loss_to_be_named();
}

TEST_P(TcpReconnection, AnIdleConnectionThatEndsWithoutALossIsReplacedAndBlamesNoRail) {
  stream.total = 10;
  run_until([&] { return stream.done() && !port().unsettled(); });
  const uint64_t suspect = port().flow().suspect;
  lose_unread_bytes(0, /*resets=*/true);
  run_until([&] { return port().route().generation > 0 && !port().lost(); });
  EXPECT_EQ(port().flow().suspect, suspect);
  stream.total = 20;
  run_until([&] { return stream.done(); });
}

using TcpFailoverBehindAProxy = TcpReconnection;

TEST_P(TcpFailoverBehindAProxy, BytesThatASpareConnectionLosesFailTheReceiver) {
  stream.total = 1;
  run_until([&] { return stream.done() && !port().unsettled(); });
  run_until([&] { return world.for_each_end(1, false, [](int) { return true; }) > 0; });
  world.forget_connections(0);
  stream.total = 2;
  run_until([&] { return stream.sent == 2 && port().window().acknowledged() == 2; }, false);
  ASSERT_TRUE(sender().lend().ok());
  lose_unread_bytes(1, /*resets=*/true);
  expect_the_loss_to_be_named();
}

INSTANTIATE_TEST_SUITE_P(Rails, TcpFailoverBehindAProxy, ::testing::Values(2));

using TcpLostAcknowledgements = TcpReconnection;

// More is resent than a connection holds that its receiver has not accepted.
TEST_P(TcpLostAcknowledgements, AReceiverThatMakesNoCallDiscardsWhatIsResent) {
  stream.full_size = true;
  stream.total = 2000;
  run_until([&] { return stream.done() && !port().unsettled(); });
  world.forget_connections(0, /*sending=*/true);
  stream.total += 10;
  run_until([&] { return stream.done(); });
  ASSERT_TRUE(receiver().lend().ok());
  reset_all();
  ++stream.total;
  run_until([&] { return port().window().acknowledged() == stream.total; }, false);
  run_until([&] { return stream.done(); });
}

INSTANTIATE_TEST_SUITE_P(Rails, TcpLostAcknowledgements, ::testing::Values(1));

// With retries at most a second apart, Linux drops a closed socket at its fourth window probe, after 2.4 s.
TEST(TcpDeparture, AReceiverWithoutRoomGetsWhatTheKernelHadTaken) {
  const auto departures = std::make_shared<Departures>(2);
  testing::TcpWorld world(2, 1, CheckedStream::kSlotBytes, 8,
                          [&](MultiRailOptions& options) { options.departures = departures; });
  MultiRail& sender = *world.links[0];
  CheckedStream stream(sender, *world.links[1], 0, 0, 0);
  stream.full_size = true;
  stream.reading = false;
  stream.total = 10'000;
  const auto& port = static_cast<const RailSendPort&>(**sender.send_port(1, 0, 0));
  const Deadline deadline = Deadline::after(60);
  while (!port.sender().stalled() || port.window().handed_over() == port.window().acknowledged()) {
    stream.step();
    ASSERT_TRUE(sender.progress().ok() && !deadline.expired());
  }
  stream.total = port.window().handed_over();
  world.links[0].reset();
  std::this_thread::sleep_for(std::chrono::seconds(4));
  stream.reading = true;
  while (!stream.done() && !deadline.expired()) {
    (void)world.links[1]->progress();  // may fail once all is read
    stream.step();
  }
  EXPECT_EQ(stream.received, stream.total);
}

INSTANTIATE_TEST_SUITE_P(Rails, TcpReconnection, ::testing::Values(1, 2));

TEST(Inbox, HandsOutGenerationsInOrderAndDropsALateOne) {
  Inbox<std::string> inbox;
  Hello hello;
  hello.source = 1;
  inbox.put(hello, "third", 2);
  inbox.put(hello, "cut", 1);
  inbox.put(hello, "second", 1);
  EXPECT_TRUE(inbox.holds_reconnection(1, 0, 0));
  EXPECT_EQ(inbox.take(1, 0, 0), "second");
  inbox.put(hello, "first", 0);
  EXPECT_EQ(inbox.take(1, 0, 0), "third");
  EXPECT_EQ(inbox.take(1, 0, 0), "");
}

TEST(Inbox, FailsRatherThanDropUnreadGenerations) {
  Inbox<std::string> inbox;
  Hello hello;
  hello.source = 1;
  for (uint64_t generation = 0; generation <= 256; ++generation) {
    EXPECT_TRUE(inbox.status().ok());
    inbox.put(hello, "unread", generation);
  }
  EXPECT_NE(inbox.status().message().find("broke more than 256 times"), std::string::npos);
}

}  // namespace
}  // namespace theseus::tcp_reconnection_test
