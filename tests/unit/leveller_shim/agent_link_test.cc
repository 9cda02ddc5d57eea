// The shim's connection to LEVELLER's agent delivers whole frames only, whatever it is sent.
#include "leveller_shim/shim/agent_link.h"

#include <gtest/gtest.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <cstdlib>
#include <string>

#include "base/ids.h"
#include "malformed.h"

namespace theseus::rdma::agent_link_test {
namespace {

std::string framed(FrameType type, const std::string& payload) {
  return encode_frame(static_cast<uint32_t>(type), payload);
}

class AgentLinkTest : public ::testing::Test {
 protected:
  void SetUp() override {
    const std::string name = "leveller-test-" + random_id().to_string();
    setenv("LEVELLER_SOCKET", name.c_str(), 1);
    name.copy(address_.sun_path + 1, name.size());
    size_ = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + name.size());
    ASSERT_EQ(bind(listener_.get(), reinterpret_cast<const sockaddr*>(&address_), size_), 0);
  }
  void TearDown() override { unsetenv("LEVELLER_SOCKET"); }

  int listener() const { return listener_.get(); }

 private:
  Fd listener_{socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0)};
  sockaddr_un address_{AF_UNIX, {}};
  socklen_t size_ = 0;
};

TEST_F(AgentLinkTest, MalformedInputGivesWholeFramesOrEndsTheConnection) {
  ASSERT_EQ(listen(listener(), 8), 0);
  const std::string valid = framed(FrameType::kMark, std::string(sizeof(MarkFrame), 'm')) +
                            framed(FrameType::kPeer, std::string(sizeof(PeerFrame), 'p'));
  for (const std::string& bytes : testing::malformed_variants(valid, 200)) {
    AgentLink link;
    ASSERT_TRUE(link.connect());
    Fd agent(accept4(listener(), nullptr, nullptr, SOCK_CLOEXEC));
    ASSERT_GE(send(agent.get(), bytes.data(), bytes.size(), MSG_DONTWAIT), 0);
    agent.reset();
    std::string received;
    while (link.connected()) {
      link.receive([&](FrameType type, const std::byte* payload, size_t size) {
        received += framed(type, {reinterpret_cast<const char*>(payload), size});
      });
    }
    ASSERT_TRUE(bytes.starts_with(received));
    ASSERT_TRUE(!bytes.starts_with(valid) || bytes.size() > 4096 || received.starts_with(valid));
  }
}

TEST_F(AgentLinkTest, AListenerOfAnotherUserIsRefused) {
  if (seteuid(65534) != 0) GTEST_SKIP() << "switches to another user: run as root";
  const int listening = listen(listener(), 8);  // the kernel notes the user here
  ASSERT_EQ(seteuid(0), 0);
  ASSERT_EQ(listening, 0);
  EXPECT_FALSE(AgentLink().connect());
}

}  // namespace
}  // namespace theseus::rdma::agent_link_test
