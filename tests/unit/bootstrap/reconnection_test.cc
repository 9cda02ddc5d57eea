// The control plane and its sessions over connections that are reset, swallowed or refused.
#include <gtest/gtest.h>
#include <stdlib.h>

#include <atomic>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "base/env.h"
#include "base/os/dscp.h"
#include "bootstrap/control/control_plane.h"
#include "bootstrap/frame_session.h"
#include "bootstrap/process_server.h"
#include "unit/bootstrap/ranks.h"
#include "unit/bootstrap/relay.h"

namespace theseus::reconnection {
namespace {

using testing::eventually;
using testing::Relay;
using testing::run_ranks;

ProcessServer& server() { return *ProcessServer::get().value(); }

bool contains(const std::string& text, const std::string& part) { return text.find(part) != std::string::npos; }

// Rank 1 reaches the hub through two relays. The hub looks for rank 1's process at a third.
class Reconnection : public ::testing::Test {
 protected:
  // A patient control plane redials as soon as any other, but a slow machine cannot make it give up.
  void connect(const char* timeout = "0.4", bool patient = true) {
    setenv("THESEUS_HEARTBEAT_TIMEOUT", timeout, 1);
    reload_settings();
    const auto patience = patient ? std::optional(Patience{[](int) { return true; }}) : std::nullopt;
    run_ranks(2, [&](int rank) {
      auto plane = ControlPlane::connect(id, rank, 2, {first.address(), second.address()}, Deadline::after(60),
                                         patience, {{}, {leaf_listener.address()}});
      ASSERT_TRUE(plane.ok()) << plane.status().message();
      planes[rank] = std::move(*plane);
    });
  }

  void TearDown() override {
    unsetenv("THESEUS_HEARTBEAT_TIMEOUT");
    reload_settings();
  }

  void each_relay(void (Relay::*action)()) {
    for (Relay* relay : {&first, &second}) (relay->*action)();
  }

  void expect_healthy() {
    run_ranks(2, [&](int rank) {
      const auto all = planes[rank]->all_gather(std::to_string(rank), 60);
      ASSERT_TRUE(all.ok()) << all.status().message();
      EXPECT_EQ(*all, (std::vector<std::string>{"0", "1"}));
      EXPECT_EQ(planes[rank]->departures()->count(), 0u);
    });
  }

  std::string departure_seen_by(int rank) {
    EXPECT_TRUE(eventually([&] { return planes[rank]->departures()->count() > 0; }));
    return planes[rank]->departures()->message_of(1 - rank);
  }

  const CommId id = random_id();
  Relay first{server().loopback_address()};
  Relay second{server().loopback_address(), "127.0.0.2"};
  Relay leaf_listener{server().loopback_address()};
  std::unique_ptr<ControlPlane> planes[2];
};

// The DSCP of this process's connection to a listener; -1 if there is none.
int dscp_towards(const Address& listener) {
  for (int fd = 3; fd < 1024; ++fd) {
    sockaddr_in peer{};
    socklen_t length = sizeof peer;
    const bool is_connected = getpeername(fd, reinterpret_cast<sockaddr*>(&peer), &length) == 0;
    if (is_connected && peer.sin_family != AF_UNIX && ntohs(peer.sin_port) == listener.port()) return socket_dscp(fd);
  }
  return -1;
}

TEST(SessionMarks, FollowTheProcessExceptWhileBulkDataIsUnacknowledged) {
  const Socket listener = Socket::listen(Address::loopback(AF_INET, 0)).value();
  const Address address = listener.local_address();
  std::shared_ptr<FrameSession> session;
  const auto dscp_after = [&](const auto& action) {
    int dscp = -1;
    server().loop().run([&] {
      action();
      dscp = dscp_towards(address);
    });
    return dscp;
  };
  const auto beat_with = [&](uint8_t control) {
    return dscp_after([&] {
      server().mark_control_traffic(control);
      session->heartbeat();
    });
  };
  FrameSession::Options options;
  options.max_frame_bytes = options.max_kept_bytes = 1024;
  options.timeout = 600;
  options.on_frame = [](const Frame&) {};
  options.on_end = [](FrameSession::End, const std::string&) {};
  Socket socket = Socket::connect(address, Deadline::after(30)).value();
  EXPECT_EQ(dscp_after([&] { session = FrameSession::dial(server(), Hello{}, std::move(socket), options); }), 0);
  EXPECT_EQ(beat_with(40), 40);
  EXPECT_EQ(beat_with(0), 0);
  EXPECT_EQ(beat_with(40), 40);
  EXPECT_EQ(dscp_after([&] { session->note_bulk_data(); }), 0);
  EXPECT_EQ(beat_with(40), 40) << "nothing is unacknowledged";
  EXPECT_EQ(dscp_after([&] {
              session->note_bulk_data();
              session->send(std::make_shared<const Frame>(Frame{1, "data"}));
              session->heartbeat();
            }),
            0);
  server().loop().run([&] {
    server().mark_control_traffic(0);
    std::exchange(session, nullptr)->close();
  });
}

TEST_F(Reconnection, AResetNeedsNoHeartbeatToBeMended) {
  connect("600", false);
  for (int round = 0; round < 10; ++round) {
    each_relay(&Relay::reset);
    expect_healthy();
  }
}

TEST_F(Reconnection, ABlackHoleOnOneAddressMovesToAnother) {
  connect();
  first.black_hole();
  expect_healthy();
  first.mend();
  second.black_hole();
  expect_healthy();
}

TEST_F(Reconnection, ABlackHoleInOneDirectionIsNoticed) {
  connect();
  each_relay(&Relay::black_hole_one_way);
  expect_healthy();
}

TEST_F(Reconnection, AnOutageOfAllAddressesEndsWithTheNextAttempt) {
  connect();
  each_relay(&Relay::black_hole);
  const int before = second.connections();
  ASSERT_TRUE(eventually([&] { return second.connections() > before + 2; }));
  second.mend();
  expect_healthy();
}

TEST_F(Reconnection, TheFirstConnectionMayBeLostBeforeTheWelcome) {
  each_relay(&Relay::black_hole);
  std::thread network([&] {
    EXPECT_TRUE(eventually([&] { return first.swallowed_bytes() + second.swallowed_bytes() > 0; }));
    each_relay(&Relay::mend);
  });
  connect();
  network.join();
  expect_healthy();
}

TEST_F(Reconnection, ARefusalAtAnUnusedAddressIsNotTheEndOfTheHub) {
  second.refuse();
  connect();
  first.black_hole();
  const int before = first.connections();
  ASSERT_TRUE(eventually([&] { return first.connections() > before + 2; }));
  first.mend();
  expect_healthy();
}

TEST_F(Reconnection, AResetAndARefusalAreTheEndOfAProcessDespitePatience) {
  connect("600");
  each_relay(&Relay::refuse);
  leaf_listener.refuse();
  each_relay(&Relay::reset);
  for (const int rank : {0, 1}) EXPECT_TRUE(contains(departure_seen_by(rank), "ended abruptly"));
}

TEST_F(Reconnection, AFailureAndAGoodbyeOutliveTheirConnection) {
  connect("600");
  each_relay(&Relay::black_hole);
  planes[1]->fail(Status::usage("the last words"));
  planes[1].reset();
  each_relay(&Relay::mend);
  each_relay(&Relay::reset);
  EXPECT_TRUE(contains(departure_seen_by(0), "has left"));
  EXPECT_EQ(planes[0]->status().message(), "the last words");
}

TEST_F(Reconnection, TheErrorNamesThePeerTheAddressesAndTheSetting) {
  connect("2", false);
  each_relay(&Relay::black_hole);
  ASSERT_TRUE(eventually([&] { return planes[0]->failed() && planes[1]->failed(); }));
  for (const int rank : {0, 1}) {
    const std::string message = planes[rank]->status().message();
    EXPECT_TRUE(message.starts_with("rank " + std::to_string(1 - rank) + " (host ")) << message;
    EXPECT_TRUE(contains(message, "THESEUS_HEARTBEAT_TIMEOUT")) << message;
    for (const Relay* tried : rank == 0 ? std::vector{&leaf_listener} : std::vector{&first, &second}) {
      EXPECT_TRUE(contains(message, tried->address().to_string())) << message;
    }
  }
}

// Both ends of a bare session, which count the frames that come in order.
struct Ends {
  std::shared_ptr<FrameSession> sessions[2];
  std::atomic<uint32_t> received[2] = {};
  std::atomic<int> ended{0};

  static std::string payload_of(uint32_t number) { return std::string(number * 7919 % 50'000, 'x'); }

  Ends(const Relay& relay, size_t max_kept_bytes) {
    const auto options = [&](int end) {
      FrameSession::Options made;
      made.addresses = {end == 0 ? server().loopback_address() : relay.address()};
      made.max_frame_bytes = 1 << 20;
      made.max_kept_bytes = max_kept_bytes;
      made.timeout = 600;
      made.on_frame = [this, end](const Frame& frame) {
        EXPECT_EQ(frame.type, ++received[end]);
        EXPECT_TRUE(frame.payload == payload_of(frame.type));
      };
      made.on_end = [this](FrameSession::End, const std::string&) { ++ended; };
      return made;
    };
    server().register_handler(hello.communicator, hello.purpose, 0,
                              [this, accepting = options(0)](const Hello& said, Socket socket) {
                                if (sessions[0] != nullptr) return sessions[0]->offer(said, std::move(socket));
                                sessions[0] = FrameSession::accept(server(), said, std::move(socket), accepting);
                              });
    server().loop().run([&] { sessions[1] = FrameSession::dial(server(), hello, {}, options(1)); });
    EXPECT_TRUE(eventually([&] {
      bool accepted = false;
      server().loop().run([&] { accepted = sessions[0] != nullptr; });
      return accepted;
    }));
  }
  ~Ends() {
    server().loop().run([&] {
      server().unregister_handler(hello.communicator, hello.purpose, 0);
      for (const auto& session : sessions) session->close();
    });
  }

  void send(uint32_t number) {
    server().loop().run([&] {
      for (const auto& session : sessions) session->send(number, payload_of(number));
    });
  }

  const Hello hello{.communicator = random_id(), .purpose = Purpose::ControlPlane, .source = 1, .destination = 0};
};

TEST(FrameSession, DeliversEveryFrameOnceAndInOrderAcrossResets) {
  Relay relay(server().loopback_address());
  Ends ends(relay, 1 << 30);
  for (uint32_t number = 1; number <= 600; ++number) {
    ends.send(number);
    if (number % 20 != 0) continue;
    ASSERT_TRUE(eventually([&] { return ends.received[0] + 15 > number; }));
    relay.reset();
  }
  EXPECT_TRUE(eventually([&] { return ends.received[0] == 600 && ends.received[1] == 600; }));
  EXPECT_EQ(ends.ended, 0);
}

TEST(FrameSession, KeepsOnlyWhatIsUnacknowledgedAndOnlyUpToItsLimit) {
  Relay relay(server().loopback_address());
  Ends ends(relay, 1 << 20);
  uint32_t number = 1;
  for (; number <= 150; ++number) {
    ends.send(number);
    ASSERT_TRUE(eventually([&] { return ends.received[0] == number && ends.received[1] == number; }));
  }
  EXPECT_EQ(ends.ended, 0);
  relay.black_hole();
  for (; number <= 300; ++number) ends.send(number);
  EXPECT_EQ(ends.ended, 2);
}

// A listener whose queue is full ignores further attempts, as a dead address does.
TEST(ConnectAny, DoesNotWaitForAnAddressThatSwallowsPackets) {
  const Socket deaf = Socket::listen(Address::loopback(AF_INET, 0), 0).value();
  const Socket queued = Socket::connect(deaf.local_address(), Deadline::after(30)).value();
  const Socket listener = Socket::listen(Address::loopback(AF_INET, 0)).value();
  std::vector<Address> addresses(4, deaf.local_address());
  addresses.push_back(listener.local_address());
  const Result<Socket> socket = Socket::connect_any(addresses, Deadline::never());
  ASSERT_TRUE(socket.ok()) << socket.status().message();
  EXPECT_EQ(socket->remote_address(), listener.local_address());
  EXPECT_EQ(Socket::connect_any({deaf.local_address()}, Deadline::after(0.05)).status().code(), Code::Timeout);
}

}  // namespace
}  // namespace theseus::reconnection
