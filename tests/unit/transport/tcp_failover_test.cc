// Failover over real TCP connections and virtual NICs, where receipts decide what has arrived. multirail_test.cc covers
// the same rules without virtual NICs.
#include <gtest/gtest.h>

#include <atomic>
#include <cstring>
#include <functional>
#include <random>
#include <string>
#include <thread>
#include <vector>

#include "base/env.h"
#include "tcp_testing.h"
#include "transport/rail/flow_counters.h"
#include "transport/rail/pacing.h"

namespace theseus::tcp_failover_test {
namespace {

constexpr uint64_t kRate = 25'000'000;
constexpr size_t kSlotBytes = 32 << 10;

std::vector<uint8_t> contents(uint64_t stream, uint64_t index) {
  std::mt19937_64 random(stream * 1'000'003 + index);
  const size_t size = random() % 3 == 0 ? random() % 64 : random() % (kSlotBytes + 1);
  std::vector<uint8_t> bytes(size);
  for (size_t i = 0; i < size; ++i) bytes[i] = static_cast<uint8_t>(stream + index + i * 7);
  return bytes;
}

class FailoverWorld {
 public:
  // Returns when so many messages have been received. The ranks then receive nothing until the next call, or until
  // `disturb` returns.
  using Await = std::function<void(uint64_t count)>;

  // A `rate` of "0" means no virtual NICs.
  explicit FailoverWorld(int rails, int channels, const char* rate = "200Mbit") : rails_(rails), channels_(channels) {
    setenv("THESEUS_HOST", ("failover-test-" + random_id().to_string()).c_str(), 1);
    setenv("THESEUS_NIC_RATE", rate, 1);
    reload_settings();
    world_ = std::make_unique<testing::TcpWorld>(2, rails, kSlotBytes, 8);
    Result<Pacing*> pacing = Pacing::for_this_host();
    EXPECT_TRUE(pacing.ok());
    pacing_ = *pacing;
  }
  ~FailoverWorld() {
    world_.reset();
    unsetenv("THESEUS_HOST");
    unsetenv("THESEUS_NIC_RATE");
    reload_settings();
  }

  // Both ranks send `messages` on every connection, and check what they get. `disturb` runs beside it.
  void exchange(uint64_t messages, const std::function<void(const Await&)>& disturb) {
    std::atomic<uint64_t> received{0};
    allowed_ = 0;
    running_ = 2;
    std::string problem[2];
    std::vector<std::thread> threads;
    threads.reserve(2);
    for (int rank = 0; rank < 2; ++rank) {
      threads.emplace_back([&, rank] {
        problem[rank] = run(rank, messages, received);
        if (!problem[rank].empty()) failed_ = true;
      });
    }
    disturb([&](uint64_t count) {
      allowed_ = count;
      while (received < count && !failed_) std::this_thread::yield();  // the runner's own timeout fails this test
    });
    allowed_ = UINT64_MAX;
    for (std::thread& thread : threads) thread.join();
    EXPECT_EQ(problem[0], "");
    EXPECT_EQ(problem[1], "");
    first_ += messages;
  }

  Pacing& pacing() { return *pacing_; }
  testing::TcpWorld& world() { return *world_; }

 private:
  std::string run(int rank, uint64_t messages, std::atomic<uint64_t>& received) {
    MultiRail& links = *world_->links[static_cast<size_t>(rank)];
    const SignatureTag tag = testing::tag_of(7, 3);
    struct Stream {
      SendPort* send;
      RecvPort* recv;
      uint64_t sent, got, id;
    };
    std::vector<Stream> streams;
    for (int rail = 0; rail < rails_; ++rail) {
      for (int channel = 0; channel < channels_; ++channel) {
        Stream& stream = streams.emplace_back();
        stream = {*links.send_port(1 - rank, rail, channel), *links.recv_port(1 - rank, rail, channel), 0, 0,
                  static_cast<uint64_t>(rail * channels_ + channel) * 2};
        stream.send->set_tag(tag);
      }
    }
    size_t unfinished = 2 * streams.size();
    while (unfinished > 0) {
      bool moved = false;
      for (Stream& stream : streams) {
        if (stream.sent < messages) {
          const std::vector<uint8_t> bytes = contents(stream.id + static_cast<uint64_t>(rank), first_ + stream.sent);
          if (void* slot = stream.send->acquire(bytes.size()); slot != nullptr) {
            if (!bytes.empty()) std::memcpy(slot, bytes.data(), bytes.size());
            stream.send->commit(bytes.size());
            moved = true;
            if (++stream.sent == messages) --unfinished;
          }
        }
        const bool reads = stream.got < messages && received < allowed_;
        if (const Message* message = reads ? stream.recv->peek() : nullptr; message != nullptr) {
          const std::vector<uint8_t> bytes = contents(stream.id + static_cast<uint64_t>(1 - rank), first_ + stream.got);
          if (message->bytes != bytes.size() || message->signature_hash != tag.hash ||
              (!bytes.empty() && std::memcmp(message->data, bytes.data(), bytes.size()) != 0)) {
            return "rank " + std::to_string(rank) + ": message " + std::to_string(stream.got) + " of connection " +
                   std::to_string(stream.id) + " differs";
          }
          stream.recv->release();
          ++received;
          moved = true;
          if (++stream.got == messages) --unfinished;
        }
      }
      if (const Status status = links.progress(); !status.ok()) return status.message();
      if (failed_) return "the other rank failed";
      if (!moved) links.wait(1'000'000);
    }
    Status status = links.flush(Deadline::after(60));
    // The other rank may still need a receipt that a broken connection has lost.
    for (--running_; status.ok() && running_ > 0 && !failed_; links.wait(1'000'000)) status = links.progress();
    // As at the end of every request. progress() has taken the rails back from the watch thread.
    if (status.ok()) status = links.lend();
    return status.message();
  }

  const int rails_;
  const int channels_;
  uint64_t first_ = 0;
  std::atomic<uint64_t> allowed_{0};
  std::atomic<int> running_{0};
  std::atomic<bool> failed_{false};
  std::unique_ptr<testing::TcpWorld> world_;
  Pacing* pacing_ = nullptr;
};

uint64_t resent_from(int rail) {
  return flow_counters("host0", rail).rescued_messages + flow_counters("host1", rail).rescued_messages;
}

// A NIC that dies in the middle of a request, or is dead when the next begins, holds nothing up, and everything still
// arrives once, in order.
TEST(TcpFailover, AvoidsADeadNic) {
  FailoverWorld world(4, 1);
  const uint64_t before = resent_from(2);
  world.exchange(60, [&](const FailoverWorld::Await& await) {
    await(40);
    world.pacing().set_rate(2, 1);
  });
  EXPECT_GT(resent_from(2), before);
  world.exchange(60, [](const FailoverWorld::Await&) {});
}

// The same where the peer's end of the rail is dead: this NIC takes no more than its socket holds.
TEST(TcpFailover, AvoidsADeadNicOfThePeer) {
  FailoverWorld world(3, 2);
  world.exchange(40, [&](const FailoverWorld::Await& await) {
    await(40);
    world.pacing().set_rate(0, 1, Direction::Ingress);
  });
  world.exchange(40, [](const FailoverWorld::Await&) {});
}

// A NIC at a tenth of its speed carries less; when it is whole again it carries its own messages once more.
TEST(TcpFailover, RestoresARepairedNic) {
  FailoverWorld world(3, 1);
  world.exchange(60, [&](const FailoverWorld::Await& await) {
    await(20);
    world.pacing().set_rate(1, kRate / 10);
  });
  world.pacing().set_rate(1, kRate);
  FlowCounters& there = flow_counters("host1", 1);
  for (uint64_t avoided = 1; avoided != 0;) {  // the runner's own timeout is what fails this test
    world.exchange(40, [](const FailoverWorld::Await&) {});
    avoided = there.suspect + flow_counters("host0", 1).suspect;
  }
  const uint64_t bytes = there.bytes;
  world.exchange(40, [](const FailoverWorld::Await&) {});
  EXPECT_GT(there.bytes, bytes);
}

// Connections of one rail that break are no failure while another rail lives.
TEST(TcpFailover, SurvivesBrokenConnections) {
  FailoverWorld world(3, 1);
  world.exchange(80, [&](const FailoverWorld::Await& await) {
    await(60);
    EXPECT_GT(world.world().break_connections(1), 0);
  });
  world.exchange(40, [](const FailoverWorld::Await&) {});
}

// The same with the kernel's acknowledgements in place of receipts.
TEST(TcpFailover, SurvivesBrokenConnectionsWithoutVirtualNics) {
  FailoverWorld world(3, 1, "0");
  world.exchange(20, [](const FailoverWorld::Await&) {});
  const uint64_t before = resent_from(1);
  EXPECT_GT(world.world().break_connections(1), 0);
  world.exchange(80, [](const FailoverWorld::Await&) {});
  EXPECT_GT(resent_from(1), before);
}

// With the last rail the peer is lost, and named.
TEST(TcpFailover, FailsWithTheLastRail) {
  FailoverWorld world(2, 1);
  world.exchange(10, [](const FailoverWorld::Await&) {});
  EXPECT_GT(world.world().break_connections(0), 0);
  EXPECT_GT(world.world().break_connections(1), 0);
  SendPort* send = *world.world().links[0]->send_port(1, 0, 0);
  Status failure;
  while (failure.ok()) {  // the runner's own timeout is what fails this test
    if (send->acquire(kSlotBytes) != nullptr) send->commit(kSlotBytes);
    failure = world.world().links[0]->progress();
  }
  EXPECT_EQ(failure.code(), Code::RemoteError);
  EXPECT_NE(failure.message().find("rank 1 (host1) over rail"), std::string::npos) << failure.message();
}

// When all connections of a peer have ended, a receiver that waits for it fails.
TEST(TcpFailover, ReportsAPeerThatIsGone) {
  FailoverWorld world(3, 1);
  world.exchange(10, [](const FailoverWorld::Await&) {});
  world.world().links[0].reset();
  RecvPort* recv = *world.world().links[1]->recv_port(0, 1, 0);
  const Status failure = testing::await_failure(*world.world().links[1], *recv);
  EXPECT_EQ(failure.code(), Code::RemoteError);
  EXPECT_NE(failure.message().find("rank 0 (host0)"), std::string::npos) << failure.message();
}

// Rank 0 is ahead: it sends a message of rail 1 over the spare connection of rail 0, and rank 1 is busy with other
// things for a while before it opens the port for it.
void expect_what_came_early(testing::TcpWorld& world) {
  const Socket spare = world.impersonate(0, 1, 0, kSpareChannel);
  MessageHeader header;
  header.rail = 1;
  header.signature_hash = 4711;
  ASSERT_EQ(send(spare.fd(), &header, sizeof header, 0), ssize_t{sizeof header});
  MultiRail& late = *world.links[1];
  for (int look = 0; look < 100; ++look) {
    ASSERT_TRUE(late.progress().ok());
    std::this_thread::sleep_for(std::chrono::milliseconds(2));
  }
  const Result<const Message*> message = testing::await_message(late, **late.recv_port(0, 1, 0));
  ASSERT_TRUE(message.ok()) << message.status().message();
  EXPECT_EQ((*message)->signature_hash, 4711u);
}

TEST(TcpFailover, FindsASpareConnectionThatCameBeforeItsPeerWasNeeded) {
  testing::TcpWorld world(2, 2, kSlotBytes, 8);
  expect_what_came_early(world);
}

TEST(TcpFailover, KeepsAMessageThatCameBeforeItsPortWasOpened) {
  testing::TcpWorld world(2, 2, kSlotBytes, 8);
  ASSERT_TRUE(world.links[1]->recv_port(0, 0, 0).ok());
  expect_what_came_early(world);
}

// Whatever happens to all but one rail, in whatever order.
class TcpFailoverProperty : public ::testing::TestWithParam<uint64_t> {};

TEST_P(TcpFailoverProperty, LosesNothing) {
  std::mt19937_64 random(GetParam());
  const int rails = 2 + static_cast<int>(random() % 3);
  FailoverWorld world(rails, 1 + static_cast<int>(random() % 2));
  const int healthy = static_cast<int>(random() % static_cast<uint64_t>(rails));
  for (int round = 0; round < 3; ++round) {
    const uint64_t messages = 10 + random() % 40;
    world.exchange(messages, [&](const FailoverWorld::Await& await) {
      for (uint64_t at = 0; at < messages; at += 1 + random() % 20) {
        await(at);
        const int rail = static_cast<int>(random() % static_cast<uint64_t>(rails));
        if (rail == healthy) continue;
        const uint64_t rates[] = {1, kRate / 10, kRate / 2, kRate};
        const Direction directions[] = {Direction::Egress, Direction::Ingress, Direction::Both};
        if (random() % 8 == 0) {
          world.world().break_connections(rail);
        } else {
          world.pacing().set_rate(rail, rates[random() % 4], directions[random() % 3]);
        }
      }
    });
  }
}

INSTANTIATE_TEST_SUITE_P(Seeds, TcpFailoverProperty, ::testing::Range<uint64_t>(1, 13));

// The watch thread samples what is left in the kernel after a request, so that backlogs end without a further call.
TEST(TcpFailover, NothingIsBackloggedWhenAllIsDone) {
  FailoverWorld world(3, 1, "20Mbit");
  world.exchange(30, [](const FailoverWorld::Await&) {});
  for (int rail = 0; rail < 3; ++rail) {
    for (const char* host : {"host0", "host1"}) {
      FlowCounters& flow = flow_counters(host, rail);
      for (const Deadline deadline = Deadline::after(60); flow.backlogged_ports != 0; std::this_thread::yield()) {
        ASSERT_FALSE(deadline.expired()) << "rail " << rail << " to " << host << " stays backlogged";
      }
      EXPECT_GT(flow.backlogged_ns, 0u);
      EXPECT_GT(flow.backlogged_bytes, 0u);
    }
  }
  FlowCounters& flow = flow_counters("host1", 0);
  // A late resend may begin one more backlog.
  uint64_t backlogged = 0;
  for (int look = 0; look < 100 && backlogged != flow.backlogged_ns; ++look) {
    backlogged = flow.backlogged_ns;
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
  }
  EXPECT_EQ(flow.backlogged_ns, backlogged);
}

}  // namespace
}  // namespace theseus::tcp_failover_test
