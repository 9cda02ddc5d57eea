// Changes of class that meet a bad network, a long queue, a bad request, or many other changes.
#include "scene.h"

namespace theseus::rdma {
namespace {

// The errno of the one change that `end` has reported.
int outcome(const End& end) { return end.marked.size() == 1 ? end.marked[0].error : -1; }

void expect_traffic_goes_on(Scene& scene, uint8_t traffic_class) {
  ASSERT_TRUE(scene.a.post_send(IBV_WR_SEND, 700, true, false));
  scene.settle(100);
  EXPECT_EQ(scene.verdict(), "");
  EXPECT_EQ(scene.verbs.sent_class(scene.a.qp), traffic_class);
}

// From now on `a` holds its posts back.
void begin_holding(Scene& scene) {
  scene.request(scene.a, 128);
  ASSERT_TRUE(scene.meet());
  ASSERT_TRUE(scene.a.pair().polling());
}

TEST(Resolution, APairIsNotResetWhileItsPeersAddressDoesNotResolve) {
  Scene scene;
  scene.verbs.unanswered_resolutions = 1000;
  scene.request(scene.a, 128);
  scene.settle(100);
  EXPECT_EQ(outcome(scene.a), ENETUNREACH);
  EXPECT_EQ(scene.a.pair().rebuilt(), 0u);
  expect_traffic_goes_on(scene, 32);
}

TEST(Resolution, AnAddressThatIsLostInTheMiddleIsTriedAgain) {
  Scene scene;
  begin_holding(scene);
  scene.verbs.unanswered_resolutions = 5;
  scene.settle(100);
  EXPECT_EQ(outcome(scene.a), 0);
  expect_traffic_goes_on(scene, 128);
}

TEST(ManyChanges, FewBeginAtOnceAndSilentPeersAreAskedEverMoreSeldom) {
  constexpr size_t kPairs = 100;
  EmulatedVerbs verbs;
  Device device(verbs);
  ibv_cq* const queue = verbs.create_cq(64);
  Outputs out;
  for (size_t i = 0; i < kPairs; ++i) {
    ibv_qp* const qp = verbs.create_qp(queue, queue, kSends + 1, kReceives, false);
    device.add(qp, kLimits, false);
    connect(device, qp, attributes_for(9999, 0, 0, 0));
    device.request(qp->qp_num, {128}, 1, out);
  }
  device.advance(1, out);
  EXPECT_EQ(out.messages.size(), Config().at_once);
  for (int64_t now = 1; device.busy() && now < 3'000'000'000; now += 1'000'000) device.advance(now, out);
  EXPECT_EQ(out.marked.size(), kPairs);
  // Each has had its half second, however long it was queued: pauses of 2, 4, ... 64 ms, then 64 ms.
  EXPECT_EQ(out.messages.size(), 12 * kPairs);
}

TEST(HeldPosts, WhatExceedsThePairsLimitsIsRefusedAtOnce) {
  Scene scene;
  begin_holding(scene);
  std::vector<char> data(kLargest);
  const ibv_sge half{reinterpret_cast<uint64_t>(data.data()), kLargest / 2 + 1, 0};
  ibv_sge pieces[3] = {half, half, half};
  for (const auto& [count, flags] : {std::pair<int, unsigned>{3, 0}, {-1, 0}, {2, IBV_SEND_INLINE}}) {
    ibv_send_wr request{}, *bad = nullptr;
    request.opcode = IBV_WR_SEND;
    request.sg_list = pieces;
    request.num_sge = count;
    request.send_flags = flags;
    EXPECT_EQ(scene.a.device.post_send(scene.a.qp, &request, &bad), EINVAL);
    EXPECT_EQ(bad, &request);
  }
  expect_traffic_goes_on(scene, 128);
}

TEST(HeldPosts, OneThatTheDeviceRefusesLaterCompletesWithAnError) {
  Scene scene;
  begin_holding(scene);
  ibv_send_wr request{}, *bad = nullptr;
  request.wr_id = 77;
  request.opcode = IBV_WR_ATOMIC_FETCH_AND_ADD;  // the emulator has none
  ASSERT_EQ(scene.a.device.post_send(scene.a.qp, &request, &bad), 0);
  ASSERT_TRUE(scene.a.post_send(IBV_WR_SEND, 10, true, false));
  while (scene.pass_message()) scene.advance(scene.b);
  scene.advance(scene.a);
  ibv_wc done[4];
  ASSERT_EQ(scene.a.device.poll_cq(scene.a.send_cq, 4, done), 2);
  EXPECT_EQ(done[0].wr_id, 77u);
  EXPECT_NE(done[0].status, IBV_WC_SUCCESS);
  EXPECT_EQ(done[1].wr_id, 1u);
  EXPECT_EQ(scene.a.pair().refusal(), ENOTCONN);
}

TEST(Receiver, APairThatStaysInRtrTakesPartAndChanges) {
  Scene scene;
  scene.reconnect(scene.b, IBV_QPS_RTR);
  for (int i = 0; i < 4; ++i) ASSERT_TRUE(scene.a.post_send(IBV_WR_SEND, 700, false, false));
  scene.request(scene.a, 128);
  scene.request(scene.b, 64);
  scene.settle(200);
  EXPECT_EQ(outcome(scene.a), 0);
  EXPECT_EQ(outcome(scene.b), 0);
  expect_traffic_goes_on(scene, 128);
  EXPECT_EQ(scene.verbs.sent_class(scene.b.qp), 64);
  EXPECT_EQ(scene.b.qp->state, IBV_QPS_RTR);
}

// `sender` has four seconds' worth of packets queued, and only the last request has a completion.
void change_behind_a_long_queue(Scene& scene, End& sender) {
  for (uint32_t i = 0; i < kSends; ++i) ASSERT_TRUE(sender.post_send(IBV_WR_RDMA_WRITE, 700, false, false));
  scene.request(scene.a, 128);
  for (int step = 0; step < 500; ++step) {
    scene.now += 10'000'000;
    if (step % 11 == 0) scene.verbs.deliver(sender.other->qp);
    scene.verbs.deliver(sender.qp);
    scene.advance(scene.a);
    scene.advance(scene.b);
    while (scene.pass_message()) {
    }
  }
  EXPECT_EQ(outcome(scene.a), 0);
  sender.poll();
  expect_traffic_goes_on(scene, 128);
}

TEST(LongQueue, OfTheEndThatChanges) {
  Scene scene;
  change_behind_a_long_queue(scene, scene.a);
}

TEST(LongQueue, OfItsPeer) {
  Scene scene;
  change_behind_a_long_queue(scene, scene.b);
}

// The peer may wait for a receive that follows the completion of a held post.
TEST(LongQueue, APeerThatStandsStillIsNotWaitedFor) {
  Scene scene;
  ASSERT_TRUE(scene.b.post_send(IBV_WR_SEND, 10, true, false));
  begin_holding(scene);
  ASSERT_TRUE(scene.a.post_send(IBV_WR_SEND, 10, true, false));
  for (int step = 0; step < 110; ++step) {
    scene.now += 10'000'000;
    while (scene.pass_message()) scene.advance(scene.b);
    scene.advance(scene.a);
  }
  EXPECT_EQ(outcome(scene.a), ETIMEDOUT);
  EXPECT_EQ(scene.a.pair().held(), 0u);
}

// Its completions may be polled past the shim, so nothing would end the notes.
TEST(Refused, NothingOfSuchAPairIsRemembered) {
  Scene scene;
  for (int round = 0; round < 2; ++round) {
    scene.a.post_receive();
    ASSERT_TRUE(scene.a.post_send(IBV_WR_SEND, 10, true, false));
    EXPECT_EQ(scene.a.pair().noted(), round == 0 ? 2u : 0u);
    scene.a.pair().refuse(EOPNOTSUPP);
  }
  expect_traffic_goes_on(scene, 32);
}

TEST(Refused, APairWithoutDscpIsNeitherResetNorGivenAClass) {
  Scene scene;
  scene.verbs.roce_v2 = false;
  scene.reconnect(scene.a, IBV_QPS_RTS);
  scene.request(scene.a, 128);
  scene.settle(100);
  EXPECT_EQ(outcome(scene.a), EPROTONOSUPPORT);
  EXPECT_EQ(scene.a.pair().rebuilt(), 0u);
  scene.reconnect(scene.a, IBV_QPS_RTS);
  expect_traffic_goes_on(scene, 32);
}

}  // namespace
}  // namespace theseus::rdma
