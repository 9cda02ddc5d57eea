// The packets that the receiving end of a TCP connection sends back, as the kernel counts them.
#include "transport/tcp/acknowledgements.h"

#include <gtest/gtest.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <array>
#include <vector>

#include "transport/tcp/recv_connection.h"

namespace theseus::acknowledgements_test {
namespace {

tcp_info info_of(int fd) {
  tcp_info info{};
  socklen_t length = sizeof info;
  EXPECT_EQ(getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &length), 0);
  return info;
}

class AcknowledgementsTest : public ::testing::Test {
 protected:
  static constexpr uint32_t kMessages = 800;

  void SetUp() override {
    const Fd listener(socket(AF_INET, SOCK_STREAM, 0));
    sockaddr_in address{};
    address.sin_family = AF_INET;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    socklen_t length = sizeof address;
    auto* const any = reinterpret_cast<sockaddr*>(&address);
    ASSERT_EQ(bind(listener.get(), any, length), 0);
    ASSERT_EQ(listen(listener.get(), 1), 0);
    ASSERT_EQ(getsockname(listener.get(), any, &length), 0);
    sender = Fd(socket(AF_INET, SOCK_STREAM, 0));
    const int on = 1;
    ASSERT_EQ(setsockopt(sender.get(), IPPROTO_TCP, TCP_NODELAY, &on, sizeof on), 0);
    ASSERT_EQ(connect(sender.get(), any, length), 0);
    receiver = Fd(accept(listener.get(), nullptr, nullptr));
  }

  // Returns the packets that the receiver has sent for them.
  uint32_t pass(Acknowledgements& acknowledgements, uint32_t messages, bool is_long = false) {
    const uint32_t before = info_of(receiver.get()).tcpi_segs_out;
    for (uint32_t message = 0; message < messages; ++message) {
      std::array<char, 64> bytes{};
      EXPECT_EQ(send(sender.get(), bytes.data(), bytes.size(), 0), 64);
      EXPECT_EQ(recv(receiver.get(), bytes.data(), bytes.size(), MSG_WAITALL), 64);
      acknowledgements.on_read(is_long);
    }
    return info_of(receiver.get()).tcpi_segs_out - before;
  }

  static uint64_t stopped_clock() { return 0; }

  Fd sender;
  Fd receiver;
};

TEST_F(AcknowledgementsTest, OneCoversTwoShortMessagesUntilALongOneComes) {
  Acknowledgements acknowledgements(receiver.get(), stopped_clock);
  EXPECT_LT(pass(acknowledgements, kMessages), kMessages * 3 / 4);
  EXPECT_GE(pass(acknowledgements, kMessages, true), kMessages - 1);
}

TEST_F(AcknowledgementsTest, RareMessagesGetOneEach) {
  Acknowledgements acknowledgements(receiver.get(), [] {
    static uint64_t now = 0;
    return now += 1'000'000'000;
  });
  EXPECT_GE(pass(acknowledgements, kMessages), kMessages);
}

TEST_F(AcknowledgementsTest, WhatWasHeldIsSentOnRequest) {
  Acknowledgements acknowledgements(receiver.get(), stopped_clock);
  pass(acknowledgements, kMessages);
  while (pass(acknowledgements, 1) > 0 && info_of(receiver.get()).tcpi_segs_out < 2 * kMessages) {
  }
  ASSERT_TRUE(acknowledgements.held());
  acknowledgements.send();
  EXPECT_EQ(info_of(sender.get()).tcpi_unacked, 0U);
  EXPECT_FALSE(acknowledgements.held());
}

// Only then does the sender see that the receiver, and not the path, holds it up.
TEST_F(AcknowledgementsTest, DataThatLiesUnreadIsAcknowledged) {
  struct FullSink final : MessageSink {
    bool has_room() const override { return false; }
    Payload begin_message(const MessageHeader& /*header*/) override { return {}; }
    void end_message() override {}
  } sink;
  TcpRecvConnection connection{Socket(std::move(receiver)), std::make_shared<ReadPosition>()};
  const std::vector<char> bytes(1 << 20);
  while (send(sender.get(), bytes.data(), bytes.size(), MSG_DONTWAIT) > 0) {
  }
  for (int sleep = 0; sleep < 1000 && info_of(sender.get()).tcpi_unacked > 1; ++sleep) {
    EXPECT_EQ(connection.receive(sink, SIZE_MAX).bytes, 0U);
    connection.acknowledge();
  }
  EXPECT_LE(info_of(sender.get()).tcpi_unacked, 1U);  // the kernel waits for more than one segment
}

}  // namespace
}  // namespace theseus::acknowledgements_test
