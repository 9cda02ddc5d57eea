#include "profiler/chain.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <memory>

namespace theseus::profiler {
namespace {

class ProfilerChain : public testing::Test {
 protected:
  void* open(void* own_context, Code sites_result = {}) {
    return chain->open(
        ++opened << 20, &nccl_mask,
        [&](void** context, int* mask) {
          *context = own_context;
          *mask = kProxyStep;
          return Code{};
        },
        [&](void** context, int* mask) {
          *context = &site;
          site_mask = mask;
          return sites_result;
        });
  }

  std::unique_ptr<Chain> chain = std::make_unique<Chain>();
  uint64_t opened = 0;
  int nccl_mask = 0;
  int* site_mask = nullptr;
  char own = 0, site = 0, foreign = 0;  // their addresses serve as contexts and handles
};

TEST_F(ProfilerChain, FollowsAMaskThatTheSiteChangesLater) {
  void* const context = open(&own);
  EXPECT_FALSE(chain->route(context, kCollective, nullptr, 0).to_site);
  *site_mask = kKernelChannel | kProxyOperation;
  EXPECT_TRUE(chain->route(context, kCollective, nullptr, 0).to_site);
  EXPECT_FALSE(chain->route(context, kProxyStep, &site, 0).to_site);
  EXPECT_EQ(nccl_mask & (kKernelChannel | kProxyStep), kKernelChannel | kProxyStep);
  *site_mask = 0;
  EXPECT_FALSE(chain->route(context, kCollective, nullptr, 0).to_site);
  EXPECT_TRUE(chain->route(context, kProxyOperation, &site, getpid()).to_site) << "of a call that it has seen";
  EXPECT_EQ(nccl_mask & (kKernelChannel | kProxyStep), kProxyStep);
}

TEST_F(ProfilerChain, EitherProfilerMayDeclineACommunicator) {
  void* const only_own = open(&own, Code::InternalError);
  *site_mask = kCollective;
  EXPECT_FALSE(chain->route(only_own, kCollective, nullptr, 0).to_site);
  EXPECT_EQ(nccl_mask & kCollective, 0);
  void* const only_site = open(nullptr);
  EXPECT_EQ(chain->route(only_own, kCollective, nullptr, 0).contexts.own, &own);
  EXPECT_TRUE(chain->route(only_site, kCollective, nullptr, 0).to_site);
  EXPECT_EQ(chain->route(only_site, kCollective, nullptr, 0).contexts.own, nullptr);
  EXPECT_EQ(chain->close(only_own).site, nullptr);
  EXPECT_EQ(chain->close(only_site).site, &site);
}

TEST_F(ProfilerChain, AParentOfAnotherProcessIsNotTakenForALocalOne) {
  void* const context = open(nullptr);
  void* const in_another_slot = std::bit_cast<void*>(std::bit_cast<uint64_t>(context) + 7);
  *site_mask = kProxyOperation;
  void* const call = chain->join(kCollective, {&own, &site});
  const Chain::Route local = chain->route(context, kProxyOperation, call, getpid());
  EXPECT_EQ(local.parents.own, &own);
  EXPECT_EQ(local.parents.site, &site);
  const Chain::Route relayed = chain->route(in_another_slot, kProxyOperation, call, getpid() + 1);
  EXPECT_TRUE(relayed.to_site);
  EXPECT_EQ(relayed.contexts.own, in_another_slot);
  EXPECT_EQ(relayed.contexts.site, &site);
  EXPECT_FALSE(chain->route(&foreign, kProxyOperation, call, getpid() + 1).to_site) << "of another communicator";
  EXPECT_EQ(relayed.parents.own, nullptr);
  EXPECT_NE(relayed.parents.site, &site);
}

TEST_F(ProfilerChain, ARunningEventAndAStoppedCallOutliveAnyNumberOfSteps) {
  void* const call = chain->join(kCollective, {&own, &site});
  void* const running = chain->join(kProxyOperation, {&own, &site});
  void* const stopped = chain->join(kProxyOperation, {&own, &site});
  for (void* each : {call, stopped}) chain->split(each, /*stops=*/true);
  for (uint32_t step = 0; step < 2 * HandlePairs::kPlaces; ++step) {
    ASSERT_EQ(chain->split(chain->join(kProxyStep, {&foreign, &foreign}), /*stops=*/true).own, &foreign);
  }
  EXPECT_EQ(chain->split(call).site, &site);
  EXPECT_EQ(chain->split(running).site, &site);
  EXPECT_EQ(chain->split(stopped).site, nullptr);
}

TEST_F(ProfilerChain, TheSiteKeepsItsHandleWhenNoPlaceIsFree) {
  for (uint32_t each = 0; each < HandlePairs::kPlaces; ++each) chain->join(kProxyOperation, {&own, &foreign});
  EXPECT_EQ(chain->split(chain->join(kProxyOperation, {&own, &site})).site, &site);
}

}  // namespace
}  // namespace theseus::profiler
