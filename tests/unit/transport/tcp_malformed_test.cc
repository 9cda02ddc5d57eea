// What a broken peer may send on data and spare connections: the links fail with a message, in bounded memory.
#include <gtest/gtest.h>

#include <random>

#include "transport/message_header.h"
#include "unit/transport/tcp_testing.h"

namespace theseus::malformed {
namespace {

using testing::TcpWorld;

constexpr size_t kSlotBytes = 2048;
constexpr int kSeeds = 150;

std::string message_of(uint64_t sequence, size_t bytes, int channel = 0, uint32_t kind = MessageHeader::kMessage) {
  MessageHeader header;
  header.bytes = static_cast<uint32_t>(bytes);
  header.sequence = sequence;
  header.channel = static_cast<uint16_t>(channel);
  header.kind = kind;
  return std::string(reinterpret_cast<const char*>(&header), sizeof header) + std::string(bytes, 'm');
}

// Three good messages, then damaged in one of four ways.
std::string damaged_stream(int seed) {
  std::mt19937 random(static_cast<unsigned>(seed));
  std::string stream;
  for (uint64_t sequence = 0; sequence < 3; ++sequence) stream += message_of(sequence, random() % 100);
  switch (seed % 4) {
    case 0: return stream.substr(0, random() % stream.size());
    case 1: return stream + message_of(3, kSlotBytes + 1 + random() % 1000);
    case 2:
      for (int i = 0; i < 6; ++i) stream[random() % sizeof(MessageHeader)] = static_cast<char>(random());
      return stream;
    default:
      for (char& byte : stream) byte = static_cast<char>(random());
      return stream;
  }
}

void send_bytes(const Socket& socket, const std::string& bytes) {
  ASSERT_TRUE(socket.send_all(bytes.data(), bytes.size(), Deadline::after(30)).ok());
}

// Takes messages until the links fail.
Status drain(MultiRail& links, RecvPort& port, int& messages) {
  for (;; ++messages) {
    const Result<const Message*> message = testing::await_message(links, port);
    if (!message.ok()) return message.status();
    EXPECT_LE((*message)->bytes, kSlotBytes);
    EXPECT_FALSE(mismatch({}, port.peer_signature()).message().empty());
    port.release();
  }
}

void expect_refusal(const Status& status, const std::string& words) {
  EXPECT_EQ(status.code(), Code::InternalError) << status.message();
  EXPECT_NE(status.message().find(words), std::string::npos) << status.message();
}

TEST(TcpMalformed, ADamagedDataStreamEndsInAnErrorThatNamesThePeer) {
  for (int seed = 0; seed < kSeeds; ++seed) {
    SCOPED_TRACE(seed);
    TcpWorld world(2, 1, kSlotBytes, 2);
    RecvPort* port = *world.links[1]->recv_port(0, 0, 0);
    send_bytes(world.impersonate(0, 1), damaged_stream(seed));
    int messages = 0;
    const Status failure = drain(*world.links[1], *port, messages);
    EXPECT_LE(messages, 3);
    EXPECT_NE(failure.message().find("rank 0 (host0)"), std::string::npos) << failure.message();
  }
}

TEST(TcpMalformed, AGapIsRefusedWhereNoOtherRailCanFillIt) {
  TcpWorld world(2, 1, kSlotBytes, 2);
  RecvPort* port = *world.links[1]->recv_port(0, 0, 0);
  const Socket socket = world.impersonate(0, 1);
  send_bytes(socket, message_of(1, 8));
  expect_refusal(testing::await_failure(*world.links[1], *port), "expected message 0");
}

TEST(TcpMalformed, ADamagedSpareStreamEndsInAnError) {
  for (int seed = 0; seed < kSeeds; ++seed) {
    SCOPED_TRACE(seed);
    TcpWorld world(2, 2, kSlotBytes, 2);
    RecvPort* port = *world.links[1]->recv_port(0, 0, 0);
    (void)world.impersonate(0, 1);  // the connection itself ends at once
    send_bytes(world.impersonate(0, 1, 1, kSpareChannel), damaged_stream(seed));
    int messages = 0;
    const Status failure = drain(*world.links[1], *port, messages);
    EXPECT_LE(messages, 3);
    EXPECT_TRUE(failure.code() == Code::InternalError || failure.code() == Code::RemoteError) << failure.message();
  }
}

// Feeds a spare connection frame after frame; returns the failure, and how many frames it took.
template <class Frame>
std::pair<Status, int> flood_spare(const Frame& frame_of) {
  constexpr int kFrames = 20'000;
  TcpWorld world(2, 2, kSlotBytes, 2);
  EXPECT_TRUE(world.links[1]->recv_port(0, 0, 0).ok());
  const Socket socket = world.impersonate(0, 1, 1, kSpareChannel);
  for (int frames = 0; frames < kFrames;) {
    std::string batch;
    for (int i = 0; i < 50; ++i) batch += frame_of(frames++);
    send_bytes(socket, batch);
    world.links[1]->wait(100'000'000);
    if (Status status = world.links[1]->progress(); !status.ok()) return {status, frames};
  }
  return {Status(), kFrames};
}

TEST(TcpMalformed, ASpareConnectionCannotNameThousandsOfChannels) {
  for (const uint32_t kind : {MessageHeader::kMessage, MessageHeader::kQuery}) {
    expect_refusal(flood_spare([kind](int i) { return message_of(0, 0, i + 1, kind); }).first,
                   "rank 0 names more than");
  }
}

TEST(TcpMalformed, ASpareConnectionCannotPileUpMessages) {
  const auto unused = [](int i) { return message_of(static_cast<uint64_t>(i / 8) + 1, 8, i % 8 + 1); };
  expect_refusal(flood_spare(unused).first, "messages on channels that this rank does not use");
  const auto behind_a_gap = [](int i) { return message_of(static_cast<uint64_t>(i) + 1, 8); };
  expect_refusal(flood_spare(behind_a_gap).first, "rank 0 (host0)");
}

TEST(TcpMalformed, APeerCannotOpenThousandsOfConnections) {
  TcpWorld world(2, 1, kSlotBytes, 2);
  RecvPort* port = *world.links[1]->recv_port(0, 0, 0);
  for (int channel = 1; channel <= 2000 && world.links[1]->progress().ok(); ++channel) {
    (void)world.impersonate(0, 1, 0, channel);
  }
  expect_refusal(testing::await_failure(*world.links[1], *port), "rank 0 names more than");
}

// Receipts come back on spare connections. Whatever they say, the sender hands over all of its messages.
TEST(TcpMalformed, DamagedReceiptsDoNotStopASender) {
  for (unsigned seed = 0; seed < 20; ++seed) {
    TcpWorld world(2, 2, kSlotBytes, 2);
    std::mt19937_64 random(seed);
    std::string receipts;
    for (int i = 0; i < 50; ++i) {
      Receipt receipt{.rail = static_cast<uint16_t>(random() % 3), .early = random(), .read = random()};
      receipt.complete = random() % 2 == 0 ? random() : random() % 8;
      receipt.released = random() % 8;
      if (random() % 40 == 0) receipt.magic = 0;
      receipts.append(reinterpret_cast<const char*>(&receipt), sizeof receipt);
    }
    receipts.resize(receipts.size() - random() % sizeof(Receipt));
    auto kept = std::make_shared<std::vector<Socket>>();
    ProcessServer::get().value()->register_handler(world.communicator, Purpose::Data, 1,
                                                   [kept, receipts](const Hello& hello, Socket socket) {
                                                     if (hello.channel == kSpareChannel) send_bytes(socket, receipts);
                                                     kept->push_back(std::move(socket));
                                                   });
    SendPort* port = *world.links[0]->send_port(1, 0, 0);
    for (int message = 0; message < 8; ++message) {
      ASSERT_NE(port->acquire(8), nullptr);
      port->commit(8);
      const Status flushed = world.links[0]->flush(Deadline::after(30));
      ASSERT_TRUE(flushed.ok()) << flushed.message();
    }
    EXPECT_EQ(port->released(), 8u);
  }
}

}  // namespace
}  // namespace theseus::malformed
