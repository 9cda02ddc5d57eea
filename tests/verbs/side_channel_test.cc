// Connections over RDMA whose side channel is reset, swallowed or refused.
#include <stdlib.h>

#include <memory>
#include <random>

#include "base/env.h"
#include "unit/bootstrap/relay.h"
#include "unit/transport/tcp_testing.h"
#include "world.h"

namespace theseus {
namespace {

using testing::CheckedStream;
using testing::Relay;
using testing::VerbsWorld;

// The ranks reach each other through two relays.
class VerbsSideChannel : public ::testing::Test {
 protected:
  // Patience keeps a slow machine from ending a connection, and changes nothing else.
  VerbsWorld& open(int rails, const char* timeout, double patience = 600, bool crossed = false) {
    setenv("THESEUS_HEARTBEAT_TIMEOUT", timeout, 1);
    reload_settings();
    world = std::make_unique<VerbsWorld>(rails, CheckedStream::kSlotBytes,
                                         std::vector{first.address(), second.address()}, patience, crossed);
    return *world;
  }
  void TearDown() override {
    world.reset();
    unsetenv("THESEUS_HEARTBEAT_TIMEOUT");
    reload_settings();
  }

  void each_relay(void (Relay::*action)()) {
    for (Relay* relay : {&first, &second}) (relay->*action)();
  }
  void run_for(double seconds) {
    world->run_until([deadline = Deadline::after(seconds)] { return deadline.expired(); });
  }
  Status run_until_failure() {
    Status status;
    for (const Deadline deadline = Deadline::after(60); status.ok() && !deadline.expired();) status = world->step();
    return status;
  }
  void expect_names_all(const Status& status) const {
    EXPECT_EQ(status.code(), Code::RemoteError);
    for (const std::string& part : {std::string("rank 1"), std::string("THESEUS_HEARTBEAT_TIMEOUT"),
                                    first.address().to_string(), second.address().to_string()}) {
      EXPECT_NE(status.message().find(part), std::string::npos) << status.message();
    }
  }

  Relay first{VerbsWorld::server()};
  Relay second{VerbsWorld::server(), "127.0.0.2"};
  std::unique_ptr<VerbsWorld> world;
};

class VerbsSideChannelRails : public VerbsSideChannel, public ::testing::WithParamInterface<int> {};

TEST_P(VerbsSideChannelRails, ResetsAndLinksThatFlapLoseNothing) {
  std::mt19937_64 random(3);
  const int rails = GetParam();
  open(rails, "600");
  for (int index = 0; index < 2 * rails; ++index) world->stream(index % 2, index / 2);
  world->streams[0].use_registered_buffers();
  for (int round = 0; round < 30 && !HasFailure(); ++round) {
    for (CheckedStream& stream : world->streams) stream.total += random() % 12;
    for (uint64_t turn = random() % 60; turn > 0; --turn) ASSERT_TRUE(world->step().ok());
    each_relay(&Relay::reset);
    world->link(round % 2, static_cast<int>(random() % rails), random() % 2 == 0 ? LinkState::Up : LinkState::Down);
    if (round % 5 == 0) world->exchange(1);
  }
  world->exchange(10);
}

INSTANTIATE_TEST_SUITE_P(Rails, VerbsSideChannelRails, ::testing::Values(1, 2));

TEST_F(VerbsSideChannel, MovesToAnotherAddressWhenItsNicDiesWithTheQueuePairs) {
  open(1, "0.4").stream(0, 0);
  world->exchange(5);
  for (int round = 0; round < 3; ++round) {
    Relay& dying = round % 2 == 0 ? first : second;
    dying.black_hole();
    world->link(0, 0, LinkState::Down);
    world->exchange(10);
    dying.mend();
    world->link(0, 0, LinkState::Up);
    world->exchange(10);
  }
}

TEST_F(VerbsSideChannel, BeginsAtAnotherAddressIfTheFirstIsDead) {
  first.black_hole();
  open(1, "600").stream(0, 0);
  world->exchange(5);
}

TEST_F(VerbsSideChannel, MayBeRefusedAtFirst) {
  each_relay(&Relay::refuse);
  open(1, "600").stream(0, 0).total = 5;
  run_for(0.2);
  second.listen_again();
  world->exchange(0);
}

TEST_F(VerbsSideChannel, OutlastsAnOutageOfEverything) {
  open(1, "0.2").stream(0, 0);
  world->exchange(5);
  each_relay(&Relay::black_hole);
  world->link(0, 0, LinkState::Down);
  world->streams[0].total += 20;
  run_for(0.8);
  world->link(0, 0, LinkState::Up);
  second.mend();
  world->exchange(20);
}

TEST_F(VerbsSideChannel, ItsSilenceDoesNotEndAConnectionWhoseQueuePairWorks) {
  open(1, "0.5", 0).stream(0, 0);
  world->exchange(5);
  each_relay(&Relay::black_hole);
  for (const Deadline beyond_limit = Deadline::after(1.2); !beyond_limit.expired() && !HasFailure();)
    world->exchange(1);
}

TEST_F(VerbsSideChannel, IsNotNeededByPortsThatTheRanksNumberDifferently) {
  open(2, "600", 600, true).open_all();
  world->exchange(5);
  each_relay(&Relay::black_hole);
  world->exchange(5);
  each_relay(&Relay::mend);
}

TEST_F(VerbsSideChannel, APeerMayAnswerLaterThanAnOutageMayLast) {
  each_relay(&Relay::black_hole);
  open(1, "1", 0).stream(0, 0).total = 5;
  run_for(2.5);
  each_relay(&Relay::mend);
  world->exchange(0);
}

TEST_F(VerbsSideChannel, TheLastMessagesOfARankOutliveIt) {
  CheckedStream& stream = open(1, "2").stream(0, 0);
  world->exchange(1);
  first.black_hole();
  world->link(0, 0, LinkState::Down);
  SendPort& send = **world->ranks[0]->send_port(1, 0, 1);
  *static_cast<char*>(send.acquire(1)) = 'x';
  send.commit(1);
  ASSERT_TRUE(world->ranks[0]->flush(Deadline::after(60)).ok());
  EXPECT_TRUE(stream.done());
  world->ranks[0].reset();
  each_relay(&Relay::black_hole);  // as if the process had ended
  const Result<const Message*> message =
      testing::await_message(*world->ranks[1], **world->ranks[1]->recv_port(0, 0, 1));
  ASSERT_TRUE(message.ok()) << message.status().message();
  EXPECT_EQ(*static_cast<const char*>((*message)->data), 'x');
}

TEST_F(VerbsSideChannel, ALongOutageNamesThePeerThePathsAndTheSetting) {
  open(1, "1", 0).stream(0, 0);
  world->exchange(1);
  each_relay(&Relay::black_hole);
  world->link(0, 0, LinkState::Down);
  world->streams[0].total += 5;
  const Status status = run_until_failure();
  expect_names_all(status);
  EXPECT_NE(status.message().find("over RDMA"), std::string::npos) << status.message();
}

TEST_F(VerbsSideChannel, PatienceIsNotForAPeerThatWasNeverReached) {
  each_relay(&Relay::refuse);
  open(1, "0.2").stream(0, 0).total = 1;
  expect_names_all(run_until_failure());
}

}  // namespace
}  // namespace theseus
