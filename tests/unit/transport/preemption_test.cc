// Urgent communicators preempt others on a rail, also between the processes of a host.
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <netinet/ip.h>
#include <sys/socket.h>

#include <atomic>
#include <cstdlib>
#include <cstring>
#include <thread>

#include "base/env.h"
#include "base/ids.h"
#include "priority/ageing.h"
#include "tcp_testing.h"
#include "transport/rail/egress.h"
#include "transport/rail/flow_counters.h"
#include "transport/rail/flow_page.h"
#include "unit/transport/fake_world.h"

namespace theseus::preemption_test {
namespace {

constexpr Urgency kUrgent{.job = 7, .key = coflow_key({.type = CoflowType::Ep})};
constexpr Urgency kBulk{.job = 7, .key = coflow_key({.type = CoflowType::Dp})};

constexpr uint64_t kNow = 1'000'000'000;

TEST(Preemption, IsSharedWithinAHostOnly) {
  const std::string host = "egress-test-" + random_id().to_string();
  const auto open = [](const std::string& name) {
    Result<std::unique_ptr<Egress>> egress = Egress::open(name);
    EXPECT_TRUE(egress.ok()) << egress.status().message();
    return std::move(*egress);
  };
  const auto one = open(host), same = open(host), other = open(host + "-other");
  EgressTurn urgent, here, next_rail, elsewhere;
  urgent.take_part(&one->rail(2), kUrgent);
  here.take_part(&same->rail(2), kBulk);
  next_rail.take_part(&same->rail(3), kBulk);
  elsewhere.take_part(&other->rail(2), kBulk);
  urgent.wait(kNow);
  EXPECT_FALSE(here.may_go(kNow, 0));
  EXPECT_TRUE(next_rail.may_go(kNow, 0));
  EXPECT_TRUE(elsewhere.may_go(kNow, 0));
}

constexpr size_t kSlotBytes = 64 << 10;

// Of one host, over one slow rail.
class TwoCommunicators {
 public:
  explicit TwoCommunicators(const char* rate, int rails = 1) {
    flow_page_fd();  // the process's for good, and other tests expect it to be of the real host
    setenv("THESEUS_HOST", ("egress-" + random_id().to_string()).c_str(), 1);
    setenv("THESEUS_NIC_RATE", rate, 1);
    reload_settings();
    urgent = std::make_unique<testing::TcpWorld>(2, rails, kSlotBytes, 8);
    background = std::make_unique<testing::TcpWorld>(2, rails, kSlotBytes, 8);
  }
  ~TwoCommunicators() {
    urgent.reset();
    background.reset();
    unsetenv("THESEUS_HOST");
    unsetenv("THESEUS_NIC_RATE");
    reload_settings();
  }
  std::unique_ptr<testing::TcpWorld> urgent, background;
};

// A stream of numbered messages from rank 0 to rank 1, that checks what comes.
class Stream {
 public:
  Stream(testing::TcpWorld& world, int rail = 0)
      : world_(world), send_(*world.links[0]->send_port(1, rail, 0)), recv_(*world.links[1]->recv_port(0, rail, 0)) {}

  // Sends what fits, up to `total` messages in all, and takes what is there.
  void step(uint64_t total) {
    while (sent < total) {
      void* const slot = send_->acquire(kSlotBytes);
      if (slot == nullptr) break;
      std::memset(slot, static_cast<int>(sent % 251), kSlotBytes);
      send_->commit(kSlotBytes);
      ++sent;
    }
    while (const Message* message = recv_->peek()) {
      const auto* bytes = static_cast<const uint8_t*>(message->data);
      EXPECT_EQ(message->bytes, kSlotBytes);
      // Not byte by byte: under a sanitizer that is slower than the rail, and then nothing waits for the rail.
      EXPECT_TRUE(bytes[0] == received % 251 && std::memcmp(bytes, bytes + 1, kSlotBytes - 1) == 0);
      recv_->release();
      ++received;
    }
    for (auto& links : world_.links) {
      const Status status = links->progress();
      EXPECT_TRUE(status.ok()) << status.message();
    }
  }

  uint64_t sent = 0;
  uint64_t received = 0;

 private:
  testing::TcpWorld& world_;
  SendPort* send_;
  RecvPort* recv_;
};

// Two communicators of one host on a fake network, so that the bounds below hold exactly.
class UrgentAndBulk {
 public:
  explicit UrgentAndBulk(int rails)
      : egress_(Egress::open("preemption-" + random_id().to_string()).value()), world(rails, 2, egress_.get()) {
    world.rank(0, 0).set_urgency(kUrgent);
    world.rank(0, 1).set_urgency(kBulk);
  }
  testing::CheckedStream& stream(int communicator, int rail, uint64_t messages) {
    testing::CheckedStream& stream = world.stream(0, rail, 0, communicator);
    stream.full_size = true;
    stream.total = messages;
    return stream;
  }

 private:
  std::unique_ptr<Egress> egress_;

 public:
  testing::FakeWorld world;
};

// The bulk messages that may arrive while urgent ones wait. A chunk on the fake network is 32 KiB, or one message, but
// the estimate decays to that from at most four. Ageing lets one chunk pass in each hold time, one was with the backend
// already, and one passes while the last urgent bytes drain.
uint64_t allowed_by_ageing(uint64_t since) {
  return 4 * ((testing::FakeNetwork::now() - since) / longest_hold_ns(kBulk.key, 1'000'000) + 2);
}

TEST(Preemption, UrgentMessagesOvertakeALargeTransfer) {
  UrgentAndBulk both(1);
  testing::CheckedStream& bulk = both.stream(1, 0, 2000);
  both.world.run_until([&] { return bulk.received >= 16; });
  const uint64_t before = bulk.received, since = testing::FakeNetwork::now();
  const testing::CheckedStream& urgent = both.stream(0, 0, 400);
  both.world.run_until([&] { return urgent.done(); });
  EXPECT_LE(bulk.received - before, allowed_by_ageing(since));
  EXPECT_LT(allowed_by_ageing(since), urgent.total / 2) << "fair sharing would pass this test";
  EXPECT_GT(bulk.received - before, 8U) << "ageing prevents starvation";
  both.world.finish();
}

// Time spent yielding is no backlog, and no other rail takes the waiting messages.
TEST(Preemption, DoesNotTriggerFailover) {
  UrgentAndBulk both(2);
  // Only rail 0 has urgent traffic, so that rail 1 shows the bulk communicator what a rail can do.
  const testing::CheckedStream& urgent = both.stream(0, 0, 400);
  const testing::CheckedStream& preempted = both.stream(1, 0, 400);
  both.stream(1, 1, 800);
  const FlowCounters& flow = testing::FakeWorld::flow(0);
  const uint64_t resent = flow.rescued_messages, since = testing::FakeNetwork::now();
  both.world.run_until([&] { return urgent.done(); });
  EXPECT_LE(preempted.received, allowed_by_ageing(since));
  EXPECT_EQ(flow.rescued_messages, resent);
  EXPECT_EQ(flow.suspect, 0U);
  both.world.finish();
}

// The same order behind a virtual NIC on TCP. Fair sharing would finish both at about the same time.
TEST(Preemption, WorksBehindAVirtualNic) {
  TwoCommunicators world("16Mbit");
  for (auto& links : world.urgent->links) links->set_urgency(kUrgent);
  for (auto& links : world.background->links) links->set_urgency(kBulk);
  Stream bulk(*world.background), urgent(*world.urgent);
  while (urgent.received < 32) {
    urgent.step(32);
    bulk.step(32);
  }
  EXPECT_LT(bulk.received, 16U);
  while (bulk.received < 32) bulk.step(32);
}

// Connections of this process, counted by their DSCP.
int connections_with(int dscp) {
  int found = 0;
  for (int fd = 3; fd < 1024; ++fd) {
    sockaddr_storage peer{};
    socklen_t length = sizeof peer;
    if (getpeername(fd, reinterpret_cast<sockaddr*>(&peer), &length) != 0 || peer.ss_family == AF_UNIX) continue;
    int value = 0;
    length = sizeof value;
    if (getsockopt(fd, IPPROTO_IP, IP_TOS, &value, &length) == 0 && value >> 2 == dscp) ++found;
  }
  return found;
}

int await_connections_with(uint8_t dscp) {
  const Deadline deadline = Deadline::after(60);
  while (connections_with(dscp) == 0 && !deadline.expired()) std::this_thread::yield();
  return connections_with(dscp);
}

// Both ends of a connection carry what the sender was told, as soon as a message went; others do not.
TEST(Preemption, BothEndsCarryTheDscp) {
  testing::TcpWorld world(2, 1, kSlotBytes, 8), other(2, 1, kSlotBytes, 8);
  Stream stream(world), plain(other);
  Urgency marked = kUrgent;
  for (const uint8_t dscp : {uint8_t{24}, uint8_t{40}, uint8_t{0}}) {
    marked.mark = {dscp};
    const int before = connections_with(dscp);
    world.links[0]->set_urgency(marked);
    const uint64_t total = stream.sent + 1;
    while (stream.received < total) stream.step(total);
    while (plain.received < total) plain.step(total);
    EXPECT_EQ(connections_with(dscp), before + 2);
  }
}

// Rank 0 has handed over all its messages at level 1, and their end is not delivered.
class UndeliveredEnd : public ::testing::Test {
 protected:
  static Urgency at_level(int level) {
    return {.job = 7, .job_level = level, .mark = {static_cast<uint8_t>(8 * level)}};
  }

  void SetUp() override {
    links.set_urgency(at_level(1));
    auto& port = static_cast<RailSendPort&>(**links.send_port(1, 0, 0));
    // More than a delayed acknowledgement leaves open, so the receiver's buffer is full.
    while (port.meter().handed() - port.meter().acknowledged() < 2 * kSlotBytes + 4096) {
      ASSERT_TRUE(links.flush(Deadline::after(60)).ok());
      std::memset(port.acquire(4096), 0, 4096);
      port.commit(4096);
      port.sample(now_ns());
    }
    ASSERT_FALSE(links.pending());
    ASSERT_EQ(connections_with(8), 1);
  }

  std::atomic<int> level{1};
  testing::TcpWorld world{2, 1, kSlotBytes, 8, [this](MultiRailOptions& options) {
                            options.rank_anew = [this](uint64_t /*key*/) { return at_level(level); };
                          }};
  MultiRail& links = *world.links[0];
};

TEST_F(UndeliveredEnd, GetsAHigherLevelButNoLowerOne) {
  links.set_urgency(at_level(4));
  EXPECT_EQ(connections_with(32), 1);
  links.set_urgency(at_level(2));
  EXPECT_EQ(connections_with(32), 1);
}

TEST_F(UndeliveredEnd, GetsTheLevelThatItsUserFollows) {
  level = 4;
  links.follow_level();
  EXPECT_EQ(connections_with(32), 1);
}

TEST_F(UndeliveredEnd, GetsAHigherLevelAfterItsRequestHasEnded) {
  ASSERT_TRUE(links.flush(Deadline::after(60)).ok());
  level = 4;
  EXPECT_EQ(await_connections_with(32), 1);
}

// As after a call that ends inside its slack.
TEST_F(UndeliveredEnd, IsStillWatchedAfterAChangeOfUrgency) {
  ASSERT_TRUE(links.flush(Deadline::after(60)).ok());
  links.set_urgency(at_level(2));
  level = 4;
  EXPECT_EQ(await_connections_with(32), 1);
}

// Communicators with the default urgency share a rail.
TEST(Preemption, WithoutUrgencyAllShare) {
  TwoCommunicators world("16Mbit");
  for (auto& links : world.urgent->links) links->set_urgency(Urgency{});
  for (auto& links : world.background->links) links->set_urgency(Urgency{});
  Stream one(*world.urgent), other(*world.background);
  while (one.received < 48) {
    one.step(48);
    other.step(48);
  }
  EXPECT_GT(other.received, 24u);
}

}  // namespace
}  // namespace theseus::preemption_test
