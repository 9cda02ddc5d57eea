// A change of class, step by step.
#include "scene.h"

namespace theseus::rdma {
namespace {

TEST(Change, AStreamOfSendsCrossesAChange) {
  Scene scene;
  for (int i = 0; i < 4; ++i) scene.b.post_receive();
  for (int i = 0; i < 4; ++i) ASSERT_TRUE(scene.a.post_send(IBV_WR_SEND, 700, i % 2 == 1, false));
  scene.request(scene.a, 128);
  EXPECT_TRUE(scene.meet()) << "the ends did not find each other";
  ASSERT_TRUE(scene.a.post_send(IBV_WR_SEND, 300, true, true));
  scene.advance(scene.a);
  EXPECT_EQ(scene.a.device.find(scene.a.qp->qp_num)->held(), 1u);
  EXPECT_EQ(scene.verbs.sent_class(scene.a.qp), 32);
  scene.settle();
  EXPECT_EQ(scene.verdict(), "");
  ASSERT_EQ(scene.a.marked.size(), 1u);
  EXPECT_EQ(scene.a.marked[0].error, 0);
  EXPECT_EQ(scene.a.marked[0].traffic_class, 128);
  EXPECT_EQ(scene.verbs.sent_class(scene.a.qp), 128);
  EXPECT_EQ(scene.b.expected_message, 6u);
}

TEST(Change, ASilentPeerDelaysNothing) {
  Scene scene;
  scene.request(scene.a, 128);
  for (int i = 0; i < 100; ++i) {
    scene.now += 10'000'000;
    scene.advance(scene.a);
    ASSERT_EQ(scene.a.post_send(IBV_WR_SEND, 10, true, false), i < static_cast<int>(kSends));
    ASSERT_EQ(scene.a.device.find(scene.a.qp->qp_num)->held(), 0u);
  }
  ASSERT_EQ(scene.a.marked.size(), 1u);
  EXPECT_EQ(scene.a.marked[0].error, EHOSTUNREACH);
  EXPECT_EQ(scene.a.marked[0].traffic_class, 32);
  scene.settle(100);
  EXPECT_EQ(scene.verdict(), "");
}

// If the peer grants no write access, the end of the posted work cannot be marked: a write would break the connection.
TEST(Change, WithoutTheRightToWriteItWaitsForACompletionOfTheProgram) {
  Scene scene({}, {}, false, 0);
  ASSERT_TRUE(scene.a.post_send(IBV_WR_SEND, 700, false, false));
  scene.request(scene.a, 128);
  scene.settle(100);
  EXPECT_TRUE(scene.a.marked.empty());
  ASSERT_TRUE(scene.a.post_send(IBV_WR_SEND, 300, true, false));
  scene.settle(100);
  ASSERT_EQ(scene.a.marked.size(), 1u);
  EXPECT_EQ(scene.a.marked[0].error, 0);
  EXPECT_EQ(scene.verdict(), "");
}

// The program's own bits stay, and its RESET does not lose LEVELLER's.
TEST(Change, AClassOutlastsANewConnection) {
  Scene scene;
  scene.request(scene.a, 128);
  scene.settle(100);
  ibv_qp_attr attributes = attributes_for(scene.b.qp->qp_num, 0, 0, 32 | 2);
  attributes.qp_state = IBV_QPS_RESET;
  ASSERT_EQ(scene.a.device.modify_qp(scene.a.qp, &attributes, IBV_QP_STATE), 0);
  connect(scene.a.device, scene.a.qp, attributes);
  EXPECT_EQ(scene.a.device.find(scene.a.qp->qp_num)->traffic_class(), 128 | 2);
  EXPECT_EQ(scene.a.device.find(scene.a.qp->qp_num)->own_class().traffic_class, 32 | 2);
}

TEST(Change, TheEcnBitsOfTheSitesClassOutlastANewConnection) {
  Scene scene;
  scene.request(scene.a, 104 | 2);
  scene.settle(100);
  ibv_qp_attr attributes = attributes_for(scene.b.qp->qp_num, 0, 0, 32);
  attributes.qp_state = IBV_QPS_RESET;
  ASSERT_EQ(scene.a.device.modify_qp(scene.a.qp, &attributes, IBV_QP_STATE), 0);
  connect(scene.a.device, scene.a.qp, attributes);
  EXPECT_EQ(scene.a.device.find(scene.a.qp->qp_num)->traffic_class(), 104 | 2);
}

TEST(Change, SetsTheServiceLevelToo) {
  Scene scene;
  Outputs out;
  scene.a.device.request(scene.a.qp->qp_num, {128, 5}, scene.now, out);
  scene.take(scene.a, out);
  scene.settle();
  ibv_qp_attr now{};
  scene.verbs.query_qp(scene.a.qp, &now, IBV_QP_AV);
  EXPECT_EQ(now.ah_attr.sl, 5);
}

}  // namespace
}  // namespace theseus::rdma
