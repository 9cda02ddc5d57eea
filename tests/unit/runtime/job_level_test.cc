#include "ranks/priority/job_level.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <cstdlib>
#include <string>

#include "base/env.h"
#include "base/ids.h"
#include "base/os/dscp.h"
#include "base/wire.h"
#include "bootstrap/socket.h"
#include "malformed.h"
#include "ranks/priority/coflow.h"
#include "transport/tcp/traffic_class.h"
#include "unit/bootstrap/ranks.h"

namespace theseus {
namespace {

constexpr double kWaitSeconds = 30;

struct Frame {
  uint32_t kind = 0;
  std::string payload;
};

Frame receive(const Socket& socket) {
  uint32_t head[2] = {};
  EXPECT_TRUE(socket.recv_all(head, sizeof head, Deadline::after(kWaitSeconds)).ok());
  Frame frame{head[1], std::string(head[0], '\0')};
  EXPECT_TRUE(socket.recv_all(frame.payload.data(), frame.payload.size(), Deadline::after(kWaitSeconds)).ok());
  return frame;
}

void send_level(const Socket& socket, uint32_t level, uint32_t levels) {
  const uint32_t frame[] = {8, 2, level, levels};
  EXPECT_TRUE(socket.send_all(frame, sizeof frame, Deadline::after(kWaitSeconds)).ok());
}

bool await_level(int level) {
  return testing::eventually([level] { return urgency_of(CoflowTag{}).job_level == level; }, kWaitSeconds);
}

// The DSCP of the packet that would open a connection now.
int dscp_of_handshake() { return socket_dscp(Socket::open_tcp(Address::loopback(AF_INET, 1))->fd()); }

TEST(JobLevel, DataHasItsOwnMarkAfterAMarkedHandshake) {
  const Result<Socket> socket = Socket::open_tcp(Address::loopback(AF_INET, 1));
  ASSERT_TRUE(socket.ok());
  set_socket_dscp(socket->fd(), 40);
  TrafficClass traffic_class;
  traffic_class.join(socket->fd());
  traffic_class.set(Mark{});
  EXPECT_EQ(socket_dscp(socket->fd()), 0);
  traffic_class.set(Mark{.priority = 40});
  EXPECT_FALSE(traffic_class.was_lowered()) << "a job without a level must still find an MTU black hole";
  traffic_class.set(Mark{.priority = 0});
  traffic_class.set(Mark{.priority = 40});
  EXPECT_TRUE(traffic_class.was_lowered()) << "what it has sent meanwhile may still wait";
}

// A process reports its job and its own marks, and takes the levels that the agent sends. Without an agent it has no
// level.
TEST(JobLevel, FollowsTheAgent) {
  setenv("LEVELLER_JOB", "llama", 1);
  reload_settings();
  const std::string name = "theseus-leveller-test-" + random_id().to_string();
  Result<Socket> listener = Socket::listen_unix(name);
  ASSERT_TRUE(listener.ok());
  EXPECT_EQ(dscp_of_handshake(), 0);
  JobLevelClient::start(name);
  {
    Result<Socket> process = listener->accept(Deadline::after(kWaitSeconds));
    ASSERT_TRUE(process.ok());
    const Frame hello = receive(*process);
    EXPECT_EQ(hello.kind, 1u);
    WireReader in(hello.payload);
    EXPECT_EQ(in.number<uint32_t>(), 1u);
    EXPECT_EQ(in.number<uint32_t>(), static_cast<uint32_t>(getpid()));
    EXPECT_EQ(in.text(), "llama");
    const Frame connections = receive(*process);
    EXPECT_EQ(connections.kind, 3u);
    EXPECT_EQ(connections.payload, std::string(4, '\0')) << "there are none";
    EXPECT_EQ(dscp_of_handshake(), 40) << "before the job has a level";

    const uint32_t before = priority_changes.load();
    send_level(*process, 3, 6);
    EXPECT_TRUE(await_level(3));
    // The client's thread stores the level first, and announces it afterwards.
    EXPECT_TRUE(testing::eventually([before] { return priority_changes.load() > before; }));
    EXPECT_TRUE(testing::eventually(priorities_in_use));
    EXPECT_EQ(urgency_of(CoflowTag{}).job, job_number());
    send_level(*process, 1, 6);
    EXPECT_TRUE(await_level(1));
  }
  EXPECT_TRUE(await_level(0));
  Result<Socket> again = listener->accept(Deadline::after(kWaitSeconds));
  ASSERT_TRUE(again.ok()) << "it looks for the next agent";
  EXPECT_EQ(receive(*again).kind, 1u);
  send_level(*again, 7, 6);  // there is no such level
  Result<Socket> third = listener->accept(Deadline::after(kWaitSeconds));
  ASSERT_TRUE(third.ok()) << "and leaves one that makes no sense";
  send_level(*third, 2, 6);
  EXPECT_TRUE(await_level(2));
  // One stream of them all, since each new connection takes a second.
  for (const std::string& bytes : testing::malformed_variants(std::string("\x08\0\0\0\2\0\0\0\2\0\0\0\6\0\0\0", 16))) {
    if (!third->send_all(bytes.data(), bytes.size(), Deadline::after(kWaitSeconds)).ok()) break;
  }
  EXPECT_TRUE(await_level(0)) << "garbage ends the connection, and the level with it";
  listener->close();
  EXPECT_TRUE(testing::eventually([] { return dscp_of_handshake() == 0; }));
  unsetenv("LEVELLER_JOB");
  reload_settings();
}

}  // namespace
}  // namespace theseus
