// Malformed frames from a rank or the hub: the other ranks learn the sender, and nothing crashes.
#include <gtest/gtest.h>

#include <future>
#include <random>

#include "bootstrap/control/hub.h"
#include "unit/bootstrap/ranks.h"

namespace theseus::malformed_control_plane {
namespace {

using testing::eventually;

constexpr unsigned kSeeds = 120;

// A well-formed payload of every type, whichever side it comes from.
std::vector<Frame> good_frames(bool from_hub) {
  const std::string departure = Departure{Departure::Kind::Orderly, "rank 0 left"}.encode();
  const std::string failure = encode_failure(Status::usage("rank 0 or rank 1 failed"));
  const std::string message = WireWriter().number(0).text("a message").take();
  if (!from_hub) {
    return {{kControlHeartbeat, WireWriter().number(uint64_t{1}).number(2u).text("a call").take()},
            {kControlGather, WireWriter().number(uint64_t{1}).text("blob").take()},
            {kControlFail, failure},
            {kControlGoodbye, departure},
            {kControlMessage, message},
            {kControlExiting, departure}};
  }
  return {{kControlHeartbeat, WireWriter().number(0).number(uint64_t{1}).number(2u).take()},
          {kControlTable, WireWriter().number(uint64_t{1}).text("a").text("b").take()},
          {kControlGatherFailed, WireWriter().number(uint64_t{1}).number(6).text("why").take()},
          {kControlFail, failure},
          {kControlGoodbye, WireWriter().number(0).take() + departure},
          {kControlMessage, message},
          {kControlExiting, departure}};
}

// Cut, too long, of an unknown type, or with a text whose length lies: never a message.
Frame malformed_frame(unsigned seed, bool from_hub) {
  std::mt19937 random(seed);
  const std::vector<Frame> frames = good_frames(from_hub);
  Frame frame = frames[random() % frames.size()];
  switch (seed % 4) {
    case 0: frame.payload.resize(random() % frame.payload.size()); break;
    case 1: frame.payload.append(1 + random() % 5000, 'x'); break;
    case 2: frame.type = 100 + random() % 100'000; break;
    default: frame.payload.assign(frame.payload.size() + 1, '\xff'); break;
  }
  return frame;
}

// A rank and the raw connection of the other one.
struct Pair {
  std::unique_ptr<ControlPlane> control_plane;
  Socket other;
};

Pair with_raw_leaf() {
  const CommId id = random_id();
  const Deadline deadline = Deadline::after(30);
  Pair pair{ControlPlane::connect(id, 0, 2, {}, deadline).value(), {}};
  const Hello hello{.communicator = id, .purpose = Purpose::ControlPlane, .source = 1, .destination = 0};
  pair.other = ProcessServer::connect(ProcessServer::get().value()->addresses().value(), hello, deadline).value();
  EXPECT_TRUE(send_frame(pair.other, kControlIntroduce, WireWriter().text("a test").take(), deadline).ok());
  EXPECT_TRUE(recv_frame(pair.other, 4096, deadline).ok());
  return pair;
}

Pair with_raw_hub() {
  const CommId id = random_id();
  ProcessServer& server = *ProcessServer::get().value();
  const auto accepted = std::make_shared<std::promise<Socket>>();
  server.register_handler(id, Purpose::ControlPlane, 0, [accepted](const Hello&, Socket socket) {
    EXPECT_TRUE(send_frame(socket, kControlWelcome, WireWriter().text("a test").take(), Deadline::after(30)).ok());
    accepted->set_value(std::move(socket));
  });
  Pair pair{ControlPlane::connect(id, 1, 2, server.addresses().value(), Deadline::after(30)).value(),
            accepted->get_future().get()};
  server.unregister_handler(id, Purpose::ControlPlane, 0);
  return pair;
}

TEST(ControlPlaneMalformed, AMalformedMessageFailsTheCommunicatorAndNamesItsSender) {
  for (unsigned seed = 0; seed < kSeeds; ++seed) {
    for (const bool from_hub : {false, true}) {
      SCOPED_TRACE(std::to_string(seed) + (from_hub ? " from the hub" : " from a rank"));
      const Pair pair = from_hub ? with_raw_hub() : with_raw_leaf();
      const Frame frame = malformed_frame(seed, from_hub);
      ASSERT_TRUE(send_frame(pair.other, frame.type, frame.payload, Deadline::after(30)).ok());
      ASSERT_TRUE(eventually([&] { return pair.control_plane->failed(); }));
      EXPECT_EQ(pair.control_plane->status().message(), std::string(from_hub ? "rank 0" : "rank 1") +
                                                            " (a test) sent a malformed message on the control plane");
    }
  }
}

// Flipped bytes may leave a message, which then means something else. The end of the connection is noticed all the
// same.
TEST(ControlPlaneMalformed, DamagedMessagesDoNoHarm) {
  for (unsigned seed = 0; seed < kSeeds; ++seed) {
    const bool from_hub = seed % 2 == 0;
    Pair pair = from_hub ? with_raw_hub() : with_raw_leaf();
    std::mt19937 random(seed);
    for (Frame frame : good_frames(from_hub)) {
      frame.payload[random() % frame.payload.size()] = static_cast<char>(random());
      (void)send_frame(pair.other, frame.type, frame.payload, Deadline::after(30));
    }
    pair.other.close();
    EXPECT_TRUE(eventually([&] { return pair.control_plane->departures()->count() == 1; })) << seed;
  }
}

TEST(ControlPlaneMalformed, AnOversizedFrameEndsTheConnectionBeforeItIsRead) {
  for (const bool from_hub : {false, true}) {
    const Pair pair = from_hub ? with_raw_hub() : with_raw_leaf();
    const std::string header = WireWriter().number(UINT32_MAX).number(uint32_t{kControlTable}).take();
    ASSERT_TRUE(pair.other.send_all(header.data(), header.size(), Deadline::after(30)).ok());
    ASSERT_TRUE(eventually([&] { return pair.control_plane->failed(); }));
    EXPECT_NE(pair.control_plane->status().message().find("too long"), std::string::npos)
        << pair.control_plane->status().message();
  }
}

TEST(ControlPlaneMalformed, TheHubKeepsFewUnfinishedExchanges) {
  const Pair pair = with_raw_leaf();
  for (uint64_t sequence = 1; sequence <= 2000; ++sequence) {
    ASSERT_TRUE(
        send_frame(pair.other, kControlGather, WireWriter().number(sequence).text("blob").take(), Deadline::after(30))
            .ok());
  }
  for (int refused = 0; refused < 1900;) {
    const Result<Frame> answer = recv_frame(pair.other, 4096, Deadline::after(30));
    ASSERT_TRUE(answer.ok()) << refused;
    refused += answer->type == kControlGatherFailed;
  }
}

}  // namespace
}  // namespace theseus::malformed_control_plane
