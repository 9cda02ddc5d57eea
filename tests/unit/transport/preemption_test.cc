// The egress scheduler under the transport, and between the processes of a host.
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <netinet/ip.h>
#include <sys/socket.h>

#include <cstdlib>
#include <cstring>

#include "base/env.h"
#include "base/ids.h"
#include "priority/ageing.h"
#include "tcp_testing.h"
#include "transport/rail/egress.h"
#include "transport/rail/flow_counters.h"
#include "transport/rail/flow_page.h"

namespace theseus::egress_links_test {
namespace {

const Urgency kUrgent{.job = 7, .key = coflow_key({.type = CoflowType::Ep})};
const Urgency kPatient{.job = 7, .key = coflow_key({.type = CoflowType::Dp})};

constexpr uint64_t kNow = 1'000'000'000;

TEST(EgressLinks, IsSharedWithinAHostOnly) {
  const std::string host = "egress-test-" + random_id().to_string();
  const auto open = [](const std::string& name) {
    Result<std::unique_ptr<Egress>> egress = Egress::open(name);
    EXPECT_TRUE(egress.ok()) << egress.status().message();
    return std::move(*egress);
  };
  const auto one = open(host), same = open(host), other = open(host + "-other");
  EgressTurn urgent, here, next_rail, elsewhere;
  urgent.take_part(&one->rail(2), kUrgent);
  here.take_part(&same->rail(2), kPatient);
  next_rail.take_part(&same->rail(3), kPatient);
  elsewhere.take_part(&other->rail(2), kPatient);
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
    patient = std::make_unique<testing::TcpWorld>(2, rails, kSlotBytes, 8);
  }
  ~TwoCommunicators() {
    urgent.reset();
    patient.reset();
    unsetenv("THESEUS_HOST");
    unsetenv("THESEUS_NIC_RATE");
    reload_settings();
  }
  std::unique_ptr<testing::TcpWorld> urgent, patient;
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

// What ageing lets go, at least 3 ms long each, since then; one that was under way; and a few where this thread was
// late to fill the urgent one's slots, so that nothing urgent waited.
uint64_t most_in_spite(uint64_t since) { return (now_ns() - since) / longest_hold_ns(kPatient.key, 3'000'000) + 6; }

// An urgent transfer that comes while a large one is under way gets the rail, but for what ageing gives the other; then
// the other goes on. All arrives whole and in order.
TEST(EgressLinks, UrgentMessagesOvertakeALargeTransfer) {
  TwoCommunicators world("40Mbit");
  for (auto& links : world.urgent->links) links->set_urgency(kUrgent);
  for (auto& links : world.patient->links) links->set_urgency(kPatient);
  Stream large(*world.patient), small(*world.urgent);
  constexpr uint64_t kLarge = 96, kSmall = 32;
  while (large.received < 16) large.step(kLarge);
  const uint64_t before = large.sent, since = now_ns();
  while (small.received < kSmall) {
    small.step(kSmall);
    large.step(kLarge);
  }
  EXPECT_LE(large.sent, before + most_in_spite(since)) << "sharing, it would send as much as the other";
  while (large.received < kLarge) large.step(kLarge);
  EXPECT_TRUE(world.patient->links[0]->flush(Deadline::after(10)).ok());
}

// Held messages are no sick NIC: the time does not count as backlogged, and no other rail takes them over.
TEST(EgressLinks, WhatIsHeldIsNoSickNic) {
  TwoCommunicators world("40Mbit", 2);
  for (auto& links : world.urgent->links) links->set_urgency(kUrgent);
  for (auto& links : world.patient->links) links->set_urgency(kPatient);
  // The urgent ones have rail 0 alone, so that rail 1 shows what it could do.
  Stream urgent(*world.urgent, 0), held(*world.patient, 0), free(*world.patient, 1);
  const auto rescued = [] {
    uint64_t messages = 0;
    for (const FlowSnapshot& flow : snapshot_flows()) messages += flow.rescued_messages + flow.suspect;
    return messages;
  };
  const uint64_t before = rescued(), since = now_ns();
  constexpr uint64_t kMessages = 32;  // 0.4 s
  while (urgent.received < kMessages) {
    urgent.step(kMessages);
    held.step(kMessages);
    free.step(4 * kMessages);
  }
  EXPECT_LE(held.received, most_in_spite(since));
  EXPECT_EQ(rescued(), before);
  while (held.received < kMessages) {
    held.step(kMessages);
    free.step(4 * kMessages);
  }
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

// Both ends of a connection carry what the sender was told, as soon as a message went; others do not.
TEST(EgressLinks, BothEndsCarryTheDscp) {
  testing::TcpWorld world(2, 1, kSlotBytes, 8), other(2, 1, kSlotBytes, 8);
  Stream stream(world), plain(other);
  Urgency marked = kUrgent;
  for (const uint8_t dscp : {uint8_t{24}, uint8_t{40}, uint8_t{0}}) {
    marked.dscp = dscp;
    const int before = connections_with(dscp);
    world.links[0]->set_urgency(marked);
    const uint64_t total = stream.sent + 1;
    while (stream.received < total) stream.step(total);
    while (plain.received < total) plain.step(total);
    EXPECT_EQ(connections_with(dscp), before + 2);
  }
}

// Who says nothing of urgency yields to nobody, and is not looked at.
TEST(EgressLinks, WithoutUrgencyAllShare) {
  TwoCommunicators world("160Mbit");
  for (auto& links : world.urgent->links) links->set_urgency(Urgency{});
  for (auto& links : world.patient->links) links->set_urgency(Urgency{});
  Stream one(*world.urgent), other(*world.patient);
  while (one.received < 48) {
    one.step(48);
    other.step(48);
  }
  EXPECT_GT(other.received, 24u);
}

}  // namespace
}  // namespace theseus::egress_links_test
