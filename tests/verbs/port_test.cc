// Which ports count as usable, on devices that only the emulator can make.
#include "drivers/verbs/port.h"
#include "base/env.h"

#include <infiniband/verbs.h>

#include "world.h"

namespace theseus::verbs {
namespace {

using EmulatedPort = testing::OnEmulator;

Port& unlisted_port(int transport, int link_layer) {
  void* const context = EMULATOR(emulated_verbs_open_unlisted)(transport, link_layer);
  return *Port::open(static_cast<abi::Context*>(context), 1).value();
}

TEST_F(EmulatedPort, OnlyInfinibandAndRoceAreUsable) {
  EXPECT_TRUE(unlisted_port(IBV_TRANSPORT_IB, IBV_LINK_LAYER_INFINIBAND).up());
  EXPECT_TRUE(unlisted_port(IBV_TRANSPORT_IB, IBV_LINK_LAYER_ETHERNET).up());
  const std::pair<int, int> others[] = {{IBV_TRANSPORT_UNSPECIFIED, IBV_LINK_LAYER_UNSPECIFIED},
                                        {IBV_TRANSPORT_IB, IBV_LINK_LAYER_UNSPECIFIED},
                                        {IBV_TRANSPORT_IWARP, IBV_LINK_LAYER_ETHERNET}};
  for (const auto& [transport, link_layer] : others) {
    const Port& port = unlisted_port(transport, link_layer);
    EXPECT_FALSE(port.up());
    EXPECT_NE(port.address().status().message().find("unlisted is neither InfiniBand nor RoCE"), std::string::npos);
  }
}

TEST_F(EmulatedPort, FollowsTheGidThatItsIndexNamed) {
  setenv("NCCL_IB_GID_INDEX", "0", 1);
  reload_settings();
  Port& port = unlisted_port(IBV_TRANSPORT_IB, IBV_LINK_LAYER_ETHERNET);
  EMULATOR(emulated_verbs_move_gid)(port.context(), 2);
  port.take_events();
  unsetenv("NCCL_IB_GID_INDEX");
  reload_settings();
  ASSERT_TRUE(port.up()) << port.address().status().message();
  EXPECT_EQ(port.address()->gid_index, 2);
}

}  // namespace
}  // namespace theseus::verbs
