// The multi-rail layer over a fake backend and clock, mostly without virtual NICs: the backend's acknowledgements
// decide what has arrived, as in production.
#include <gtest/gtest.h>

#include <random>
#include <tuple>

#include "base/env.h"
#include "base/ids.h"
#include "unit/transport/fake_world.h"

namespace theseus::multirail_test {
namespace {

using testing::CheckedStream;
using testing::FakeNetwork;
using testing::FakeWorld;
using testing::kMillisecondNs;

constexpr double kRate = FakeWorld::kRate;

uint64_t resent(int rail) { return FakeWorld::flow(rail).rescued_messages; }
bool avoided(int rail) { return FakeWorld::flow(rail).suspect != 0; }

// Keeps every stream busy until `done`.
void load_until(FakeWorld& world, const std::function<bool()>& done) {
  world.run_until([&] {
    for (CheckedStream& stream : world.streams) stream.total = std::max(stream.total, stream.sent + 8);
    return done();
  });
}

void load_for(FakeWorld& world, uint64_t milliseconds) {
  load_until(world, [end = FakeNetwork::now() + milliseconds * kMillisecondNs] { return FakeNetwork::now() >= end; });
}

Status run_to_failure(FakeWorld& world) {
  const uint64_t end = FakeNetwork::now() + static_cast<uint64_t>(3e9 * settings::heartbeat_timeout());
  while (FakeNetwork::now() < end) {
    THESEUS_TRY(world.step());
    FakeNetwork::skip(10 * kMillisecondNs);
  }
  return {};
}

TEST(MultiRail, HealthyRailsResendNothing) {
  FakeWorld world(3);
  world.open_all(2);
  const uint64_t before = resent(0) + resent(1) + resent(2);
  world.queue(200);
  world.finish();
  EXPECT_EQ(resent(0) + resent(1) + resent(2), before);
}

TEST(MultiRail, QueuesLittleInARailUntilItsRateIsKnown) {
  FakeWorld world(2);
  CheckedStream& stream = world.stream(0, 0);
  stream.full_size = true;
  const FlowCounters& flow = FakeWorld::flow(0);
  const uint64_t lost_before = flow.bytes - flow.acknowledged;  // by other tests
  uint64_t most = 0;
  const auto watch_for = [&](uint64_t milliseconds) {
    load_until(world, [&, end = FakeNetwork::now() + milliseconds * kMillisecondNs] {
      most = std::max(most, flow.bytes - flow.acknowledged - lost_before);
      return FakeNetwork::now() >= end;
    });
  };
  watch_for(10);
  EXPECT_LE(most, 128U << 10);
  const uint64_t at_first = most;
  watch_for(100);
  EXPECT_GT(most, at_first);
}

TEST(MultiRail, ASendBufferFollowsTheSteadyRateClosely) {
  FakeWorld world(2);
  world.stream(0, 0).full_size = true;
  for (const double rate : {3e6, 5e6}) {
    world.network.set_rate(0, rate);
    load_for(world, 4000);
  }
  EXPECT_GT(std::ranges::max(world.network.links(), {}, &testing::FakeLink::queued_bytes)->send_capacity, 110U << 10);
}

TEST(MultiRail, QueuesTwoLongMessagesInABusyRailButLessInASlowOne) {
  for (const auto& [rate, least, most] : {std::tuple(8e6, 96U << 10, 128U << 10), {1e6, 64U << 10, 64U << 10}}) {
    FakeWorld world(2);
    world.network.set_rate(0, rate);
    world.stream(0, 0).full_size = true;
    load_for(world, 1000);
    const auto& link = *std::ranges::max(world.network.links(), {}, &testing::FakeLink::queued_bytes);
    EXPECT_GE(link.send_capacity, least);
    EXPECT_LE(link.send_capacity, most);
  }
}

TEST(MultiRail, FailsOverFromARailThatDropsEverything) {
  FakeWorld world(3);
  world.open_all();
  const uint64_t before = resent(1);
  world.queue(100);
  world.run_for(10);
  world.network.set_rate(1, 0);
  world.finish();
  EXPECT_GT(resent(1), before);
  EXPECT_TRUE(avoided(1));
  EXPECT_FALSE(avoided(0) || avoided(2));
}

// No other rail has traffic to compare with, so a probe has to show that the peer is alive.
TEST(MultiRail, FailsOverWhileTheOtherRailsAreIdle) {
  FakeWorld world(2);
  world.stream(0, 0).total = 1;
  world.finish();
  world.network.set_rate(0, 0);
  world.queue(100);
  world.finish();
  EXPECT_TRUE(avoided(0));
}

TEST(MultiRail, UsesABackupForADeadRailButNotForAPause) {
  FakeWorld world(2, 1, nullptr, true, /*backups=*/1);
  world.stream(0, 0).total = 1;
  world.finish();
  const uint64_t before = resent(0);
  world.queue(100);
  world.network.set_rate(0, 0);
  world.run_for(150);
  world.network.set_rate(0, FakeWorld::kRate);
  world.finish();
  EXPECT_EQ(resent(0), before);
  world.network.set_rate(0, 0);
  world.queue(100);
  world.finish();
  EXPECT_TRUE(avoided(0));
  world.network.set_rate(0, FakeWorld::kRate / 10);
  world.queue(3000);
  world.run_until([&] { return !avoided(0) || world.streams[0].done(); });
  EXPECT_FALSE(avoided(0)) << "a rail that is merely slow stays on its backup";
}

// Ranks with own NICs, whose pairs across subnets both die with one rail's switch. RDMA does not reconnect.
TEST(MultiRail, FailsOverToAPairThatRepeatsANic) {
  for (const auto& departures : {std::make_shared<Departures>(2), std::shared_ptr<Departures>()}) {
    for (const int working : {2, 3}) {
      FakeWorld world(4, 1, nullptr, true, 0, departures, {{{0, 0}, {1, 1}, {0, 1}, {1, 0}}, 1});
      for (const int source : {0, 1}) world.stream(source, 0).total = 1;
      world.finish();
      for (int pair = 0; pair < 4; ++pair) world.network.set_rate(pair, pair == working ? kRate : 0);
      world.queue(100);
      world.finish();
    }
  }
}

TEST(MultiRail, FailsOverFromConnectionsThatWereReset) {
  FakeWorld world(3);
  world.open_all();
  const uint64_t before = resent(2);
  world.queue(100);
  world.run_for(10);
  world.network.reset_connections(2);
  world.finish();
  EXPECT_GT(resent(2), before);
}

TEST(MultiRail, NoCallWaitsToResendWhatTheReceiverHasAlready) {
  FakeWorld world(1, 1, nullptr, /*failover=*/true, 0, std::make_shared<Departures>(2));
  CheckedStream& stream = world.stream(0, 0);
  stream.full_size = true;
  stream.total = 1;
  world.finish();
  world.run_for(10);
  const std::shared_ptr<testing::FakeLink> link = world.network.links().front();
  link->send_capacity = link->recv_capacity = SIZE_MAX;
  stream.total += 200;
  stream.step();
  link->acknowledging = link->deliver(SIZE_MAX);
  stream.step();
  ASSERT_TRUE(stream.done());
  link->broken = true;
  for (int tick = 0; tick < 2000; ++tick) {  // the receiver makes no further call
    world.network.tick();
    ASSERT_TRUE(world.rank(0).progress().ok());
  }
  ASSERT_TRUE(world.rank(0).pending()) << "the new connection must be full";
  EXPECT_FALSE(world.rank(0).holds_up_call());
  EXPECT_EQ((*world.rank(0).send_port(1, 0, 0))->released(), stream.total);
  world.queue(5);
  world.finish();
}

TEST(MultiRail, AReceiverThatDoesNotReadCausesNoFailover) {
  FakeWorld world(2);
  world.open_all();
  const uint64_t before = resent(0);
  world.streams[0].reading = false;
  world.queue(400);
  world.run_for(500);
  EXPECT_LT(world.streams[0].sent, 400U) << "the sender was to be blocked";
  EXPECT_FALSE(avoided(0));
  EXPECT_EQ(resent(0), before);
  world.streams[0].reading = true;
  world.finish();
}

TEST(MultiRail, AvoidsASlowRailAndRestoresItAfterATrial) {
  FakeWorld world(3);
  world.open_all();
  world.network.set_rate(1, kRate / 10);
  load_until(world, [] { return avoided(1); });
  world.network.set_rate(1, kRate);
  const uint64_t repaired = FakeNetwork::now();
  load_until(world, [] { return !avoided(1); });
  EXPECT_LT(FakeNetwork::now() - repaired, 3000 * kMillisecondNs) << "it was restored as stale, not by a trial";
  world.finish();
  const uint64_t before = resent(1);
  world.queue(100);
  world.finish();
  EXPECT_EQ(resent(1), before);
}

// The idle rail that takes a slow path's messages is dead, and the third has no rate.
TEST(MultiRail, WhatASlowPathHasSkippedTakesAnyRail) {
  FakeWorld world(3);
  for (int rail = 0; rail < 3; ++rail) world.stream(0, rail).full_size = true;
  world.streams[1].total = 30;
  world.run_for(60);
  world.network.set_rate(0, kRate / 4);
  world.network.set_rate(1, 0);
  world.streams[0].total = 100;
  world.run_until([before = resent(0)] { return resent(0) > before; });
  // The path drains before its next rate is taken, so it still counts as slow.
  world.network.set_rate(0, kRate);
  world.finish();
  EXPECT_EQ(world.streams[0].received, 100U);
}

// Behind a virtual NIC, the bytes in flight are those without a receipt. A query needs none, but is still in a backlog.
TEST(MultiRail, ASpareConnectionIsBusyUntilItsBacklogHasEnded) {
  FakeWorld world(1);
  const auto& port = static_cast<RailSendPort&>(**world.rank(0).send_port(1, 0, 0));
  const auto pacing = Pacing::open("spare-test-" + random_id().to_string(), /*bytes_per_second=*/0);
  ASSERT_TRUE(pacing.ok());
  const RailContext context{std::make_unique<testing::FakeBackend>(world.network, 0, "spare"), FakeNetwork::now,
                            CheckedStream::kSlotBytes, 8, pacing->get()};
  SpareSender spare(context, port.route());
  const auto progress = [&] { spare.progress(FakeNetwork::now(), false, [](const Receipt&) {}); };
  for (; spare.ready(); progress()) spare.query(port);
  ASSERT_TRUE(spare.sender().meter().backlogged());
  for (int ticks = 0; ticks < 1000 && spare.busy(); ++ticks) {
    world.network.tick();
    progress();
  }
  EXPECT_FALSE(spare.busy());
  EXPECT_FALSE(spare.sender().meter().backlogged());
}

// As under a healed plan.
TEST(MultiRail, KeepsASlowRailThatIsLoadedAccordinglyUntilItDies) {
  FakeWorld world(3);
  world.open_all();
  for (const size_t stream : {2, 3}) world.streams[stream].set_load(0.25);
  world.network.set_rate(1, kRate / 6);
  const uint64_t before = resent(1);
  load_for(world, 2000);
  EXPECT_EQ(resent(1), before);
  world.network.set_rate(1, 0);
  load_for(world, 200);
  EXPECT_TRUE(avoided(1));
  world.finish();
}

// A delayed acknowledgement of 40 ms may also wait behind the queues of slow NICs.
TEST(MultiRail, AShortPauseOnSlowRailsIsNoStandstill) {
  FakeWorld world(2);
  world.open_all();
  for (const int rail : {0, 1}) world.network.set_rate(rail, kRate / 4);
  load_for(world, 500);
  world.network.set_rate(1, 0);
  load_for(world, 90);
  EXPECT_FALSE(avoided(1));
  load_for(world, 90);
  EXPECT_TRUE(avoided(1));
  world.finish();
}

TEST(MultiRail, DoesNotCompareWithARailThatIsNoLongerUsed) {
  FakeWorld world(3);
  world.stream(0, 2).total = 200;
  world.finish();
  world.run_for(1500);
  for (const int rail : {0, 1}) {
    world.network.set_rate(rail, kRate / 8);
    world.stream(0, rail).total = 400;
  }
  const uint64_t before = resent(0) + resent(1);
  world.run_for(1000);
  EXPECT_FALSE(avoided(0) || avoided(1));
  EXPECT_EQ(resent(0) + resent(1), before);
  world.finish();
}

TEST(MultiRail, RestoresAnAvoidedRailThatWasNotNeededForSeconds) {
  FakeWorld world(3);
  world.open_all();
  world.network.set_rate(1, kRate / 20);
  load_until(world, [] { return avoided(1); });
  world.finish();
  world.run_for(2000);
  EXPECT_TRUE(avoided(1));
  world.run_for(1500);
  EXPECT_FALSE(avoided(1));
}

TEST(MultiRail, ADestroyedCommunicatorLeavesNoRailMarkedAsAvoided) {
  {
    FakeWorld world(2);
    world.open_all();
    world.network.set_rate(1, kRate / 20);
    load_until(world, [] { return avoided(1); });
  }
  EXPECT_FALSE(avoided(1));
}

TEST(MultiRail, FailsWhenEveryRailIsSilentForTheHeartbeatTimeout) {
  FakeWorld world(2);
  world.open_all();
  world.queue(100);
  world.run_for(10);
  world.network.set_rate(0, 0);
  world.network.set_rate(1, 0);
  const uint64_t since = FakeNetwork::now();
  const Status failure = run_to_failure(world);
  EXPECT_EQ(failure.code(), Code::RemoteError);
  EXPECT_NE(failure.message().find("over rail"), std::string::npos) << failure.message();
  EXPECT_GE(static_cast<double>(FakeNetwork::now() - since), settings::heartbeat_timeout() * 1e9);
}

// A healed plan sends this peer nothing for as long as the outage lasts.
TEST(MultiRail, TakesBackARailAfterALongOutageWithoutTraffic) {
  FakeWorld world(2);
  world.open_all();
  world.queue(100);
  world.run_for(10);
  world.network.set_rate(1, 0);
  world.finish();
  ASSERT_TRUE(avoided(1));
  EXPECT_TRUE(run_to_failure(world).ok());
  world.network.set_rate(1, kRate);
  const uint64_t enough = FakeNetwork::now() + 2000 * kMillisecondNs;
  load_until(world, [&] { return !avoided(1) || FakeNetwork::now() > enough; });
  EXPECT_FALSE(avoided(1));
}

TEST(MultiRail, WithoutFailoverAResetIsAFailure) {
  FakeWorld world(2, 1, nullptr, /*failover=*/false);
  world.open_all();
  world.queue(100);
  world.run_for(10);
  world.network.reset_connections(1);
  const Status failure = run_to_failure(world);
  EXPECT_EQ(failure.code(), Code::RemoteError);
  EXPECT_NE(failure.message().find("rank 1 (fake1) over rail 1"), std::string::npos) << failure.message();
}

TEST(MultiRail, CountersGiveTheRateOfABackloggedRail) {
  FakeWorld world(1);
  world.network.set_rate(0, kRate / 2);
  const FlowSnapshot before = snapshot_of(FakeWorld::flow(0));
  world.stream(0, 0).total = 400;
  world.finish();
  world.run_for(100);  // idle time does not count
  const FlowSnapshot after = snapshot_of(FakeWorld::flow(0));
  const double seconds = static_cast<double>(after.backlogged_ns - before.backlogged_ns) / 1e9;
  EXPECT_NEAR(static_cast<double>(after.backlogged_bytes - before.backlogged_bytes) / seconds, kRate / 2, 0.02 * kRate);
  EXPECT_EQ(after.backlogged_ports, 0U);
}

// The caller overwrites a buffer as soon as it is released, and the backend reads it only on delivery.
TEST(MultiRail, ReleasesARegisteredBufferOnlyWhenItIsDelivered) {
  for (const bool failover : {false, true}) {
    FakeWorld world(2, 1, nullptr, failover);
    world.stream(0, 0).use_registered_buffers();
    world.queue(100);
    world.finish();
    EXPECT_EQ(world.network.detaches, 0);
  }
}

TEST(MultiRail, DetachesARegisteredBufferThatArrivedOverAnotherRail) {
  FakeWorld world(2);
  world.stream(0, 0).use_registered_buffers();
  world.queue(100);
  world.run_for(10);
  world.network.set_rate(0, 0);
  world.finish();
  EXPECT_GT(world.network.detaches, 0);
  world.network.set_rate(0, kRate);  // the late copies arrive, and must change nothing
  world.queue(100);
  world.finish();
}

// No other rail has a rate, so the failing one's own says how long a standstill may last. The clock is the network's.
TEST(MultiRail, FailsOverSoonFromTheOnlyRailInUse) {
  FakeWorld world(2);
  const testing::CheckedStream& stream = world.stream(0, 0);
  world.queue(100);
  world.run_for(15);
  world.network.set_rate(0, 0);
  world.run_for(500);
  EXPECT_TRUE(stream.done());
}

// Whatever happens to all rails but one, every message arrives once, in order and intact.
TEST(MultiRail, LosesNothingUnderRandomFaults) {
  for (uint64_t seed = 1; seed <= 100 && !HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937_64 random(seed);
    const auto below = [&random](int bound) { return static_cast<int>(random() % static_cast<uint64_t>(bound)); };
    const int rails = 2 + below(3), healthy = below(rails);
    FakeWorld world(rails);
    world.open_all(1 + below(2));
    for (CheckedStream& stream : world.streams) {
      const int buffers = below(4);
      stream.recalls = buffers == 1;
      if (buffers <= 1) stream.use_registered_buffers();
      if (buffers == 2) stream.use_unregistered_buffers();
    }
    for (int event = 0; event < 8; ++event) {
      world.queue(below(12));
      world.run_for(below(80));
      const int rail = below(rails);
      const double rates[] = {0, kRate / 10, kRate / 3, kRate};
      if (rail == healthy) continue;
      below(8) == 0 ? world.network.reset_connections(rail) : world.network.set_rate(rail, rates[below(4)]);
    }
    world.finish();
  }
}

// Messages that were left to the other rail must come back when that fails for good.
TEST(MultiRail, FinishesOnTheRailThatFailedFirst) {
  for (uint64_t seed = 1; seed <= 40 && !HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937_64 random(seed);
    FakeWorld world(2);
    world.open_all();
    world.queue(10 + random() % 100);
    world.run_for(random() % 20);
    world.network.set_rate(0, 0);
    world.run_for(50 + random() % 100);
    world.network.set_rate(1, 0);
    world.run_for(random() % 300);
    world.network.set_rate(0, kRate);
    world.finish();
  }
}

// On an overloaded host both rails may stand still in turn, so that each is avoided with messages left for the other.
TEST(MultiRail, FinishesAfterAllRailsWereAvoided) {
  for (uint64_t seed = 1; seed <= 40 && !HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937_64 random(seed);
    FakeWorld world(2);
    world.open_all();
    for (int event = 0; event < 10; ++event) {
      world.queue(random() % 12);
      for (int rail = 0; rail < 2; ++rail) world.network.set_rate(rail, random() % 3 == 0 ? kRate : 0);
      world.run_for(random() % 120);
    }
    for (int rail = 0; rail < 2; ++rail) world.network.set_rate(rail, kRate);
    world.finish();
  }
}

}  // namespace
}  // namespace theseus::multirail_test
