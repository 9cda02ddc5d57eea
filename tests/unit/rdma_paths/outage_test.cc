// The net plugin survives what NCCL's own transport does, and still tells of a dead peer.
#include <gtest/gtest.h>

#include "net_plugin/abi.h"
#include "net_plugin/setup.h"
#include "ranks/priority/coflow.h"
#include "unit/rdma_paths/plugin_job.h"

namespace theseus::simulated {
namespace {

class Outage : public ::testing::Test {
 protected:
  Outage() { world_.set({}); }

  // Until its control session rests.
  void connect() {
    job_.connect({});
    world_.pause(5);
  }
  void queue() { job_.queue(1e-4, 512 << 10); }
  void transfer(double limit = 0.01) {
    queue();
    world_.finish(job_, limit);
  }
  void reject_control() {
    world_.kernel.refuses = true;
    for (const std::shared_ptr<Tcp>& end : world_.kernel.connections(1)) Kernel::reset(*end);
  }
  void on_all_nics(int host, World::Fault fault, double seconds = 1e6) {
    for (int rail = 0; rail < world_.nics; ++rail) world_.inflict(world_.fabric.nic(host, rail), fault, seconds);
  }
  void stop_receiver() {
    world_.pause_polling(1, 1e6);
    world_.cut_control_network();
    for (int rail = 0; rail < world_.nics; ++rail) world_.fabric.nic(1, rail).hides_completions = true;
  }
  std::string failure_at(int side) { return job_.connections.back().sides[side].failure.message(); }

  // Calls connect() for at most this time.
  Result<std::shared_ptr<nccl_net::Control>> dial(int seconds) {
    for (;; world_.pause(1)) {
      auto control = nccl_net::connect_to(process_of(0), {0}, handle_);
      if (!control.ok() || *control != nullptr || seconds-- == 0) return control;
    }
  }

  World world_{0};
  PluginJob job_{world_};
  char handle_[nccl_net::kHandleBytes] = {};
  nccl_net::Listener listener_{process_of(1), {0}, handle_};
};

TEST_F(Outage, AHealthyConnectionSendsNoHeartbeats) {
  connect();
  const uint64_t reads = world_.kernel.digest;
  transfer();
  world_.pause(60);
  EXPECT_EQ(world_.kernel.digest, reads);
}

TEST_F(Outage, OfControlDelaysNeitherTheFirstSendNorTheLast) {
  job_.connect({});
  world_.pause(0.01);
  world_.cut_control_network();
  transfer();
  world_.pause(600);
  for (PluginJob::Side& side : job_.connections.back().sides) side.closes_when_done = true;
  transfer();
}

TEST_F(Outage, OfControlDuringSetUpIsWaitedFor) {
  job_.connect({});
  queue();
  world_.run(job_, 5e-4);  // the offers pass, but the queue pair is not made yet
  world_.cut_control_network();
  world_.run(job_, 200);
  ASSERT_FALSE(job_.is_idle());
  world_.mend();
  world_.finish(job_);
  EXPECT_EQ(job_.memory.detoured_bytes, 0U);
}

TEST_F(Outage, OfControlKeepsTheQueuePairOfAnEarlierClass) {
  connect();
  world_.cut_control_network();
  set_job_level(2, 3);
  transfer();
  world_.pause(100);
  transfer();
}

TEST_F(Outage, OfControlLeavesAFlappingLinkToItsNic) {
  connect();
  world_.cut_control_network();
  for (const int host : {0, 1}) {
    on_all_nics(host, World::Fault::Down, 5);
    transfer(15);
  }
}

TEST_F(Outage, OfControlThatBeginsInAFlapLeavesTheLinkToItsNic) {
  connect();
  on_all_nics(1, World::Fault::Down, 3);
  world_.pause(1);
  world_.cut_control_network();
  transfer(15);
}

// The own queue pair is given up by then, and the detour's carries the signals that replace it.
TEST_F(Outage, OfControlDuringADetourLetsTheOwnNicReturn) {
  connect();
  world_.inflict(world_.fabric.nic(1, 0), World::Fault::Down, 3);
  transfer(2);
  world_.cut_control_network();
  for (int second = 0; second < 15; ++second, world_.pause(1)) transfer(5);
  world_.inflict(world_.fabric.nic(1, 1), World::Fault::Dead);
  transfer(5);
}

TEST_F(Outage, ByAFirewallEndsNothingAndHealingReturns) {
  connect();
  reject_control();
  world_.pause(300);
  transfer();
  world_.mend();
  world_.inflict(world_.fabric.nic(1, 0), World::Fault::Down);
  transfer(2);
}

TEST_F(Outage, OfEverythingIsSurvivedWhileTheReceiverIsLate) {
  connect();
  world_.pause_polling(1, 150);
  on_all_nics(1, World::Fault::Silent, 120);
  transfer(151);
}

TEST_F(Outage, OfAStoppedReceiverHasNoLimit) {
  connect();
  stop_receiver();
  queue();
  world_.run(job_, 2000);
  world_.mend();
  world_.finish(job_);
}

TEST_F(Outage, OfAWholeHostIsAnErrorAtBothEnds) {
  connect();
  job_.may_fail = true;
  job_.queue(1e-3, 512 << 10);
  world_.run(job_, 1e-4);
  world_.cut_control_network();
  on_all_nics(1, World::Fault::Mute);
  world_.run(job_, 36);  // NCCL's NICs give up after 34 s
  EXPECT_NE(failure_at(0).find("does not answer on the control network"), std::string::npos) << failure_at(0);
  world_.finish(job_, 15);
  EXPECT_NE(failure_at(1).find("the sender answers neither"), std::string::npos) << failure_at(1);
}

TEST_F(Outage, DelaysAConnect) {
  world_.cut_control_network();
  ASSERT_EQ(dial(1000).value(), nullptr);
  world_.mend();
  ASSERT_NE(dial(10).value(), nullptr);
}

TEST_F(Outage, EndsARefusedConnectWhenNcclWould) {
  reject_control();
  ASSERT_EQ(dial(58).value(), nullptr);
  EXPECT_NE(dial(4).status().message().find("Connection refused"), std::string::npos);
}

TEST_F(Outage, ThatEndsWithRefusalsLeavesAConnectItsOtherTries) {
  world_.cut_control_network();
  ASSERT_EQ(dial(200).value(), nullptr);
  world_.mend();
  reject_control();
  ASSERT_TRUE(dial(30).ok());
  world_.mend();
  ASSERT_NE(dial(10).value(), nullptr);
}

TEST_F(Outage, OfAHostThatWasReachedIsNoPause) {
  world_.set({{"THESEUS_HEARTBEAT_TIMEOUT", "10"}});
  ASSERT_EQ(dial(0).value(), nullptr);
  ASSERT_TRUE(world_.kernel.run(1, [&] { return !world_.kernel.connections(1).empty(); }));
  world_.cut_control_network();
  EXPECT_NE(dial(15).status().message().find("THESEUS_HEARTBEAT_TIMEOUT"), std::string::npos);
}

TEST_F(Outage, OfASenderBeforeItsFirstQueuePairEndsAReceive) {
  job_.connect({});
  job_.may_fail = true;
  reject_control();
  queue();
  world_.run(job_, 55);
  EXPECT_EQ(failure_at(1), "");
  world_.run(job_, 15);
  EXPECT_NE(failure_at(1).find("no working queue pair"), std::string::npos) << failure_at(1);
}

// The receiver has had no write that shows it a lane, so its offers take the control session.
class OutageAfterEarlyOffers : public Outage {
 protected:
  OutageAfterEarlyOffers() {
    job_.connect({});
    world_.pause_polling(0, 200);
    job_.queue(1e-6, 512 << 10);
    world_.run(job_, 0.01);
    reject_control();
  }
};

TEST_F(OutageAfterEarlyOffers, OfControlIsSurvived) { world_.finish(job_, 201); }

TEST_F(OutageAfterEarlyOffers, OfTheSenderIsAnError) {
  job_.may_fail = true;
  on_all_nics(0, World::Fault::Silent);
  world_.run(job_, 110);
  EXPECT_NE(failure_at(1).find("no working queue pair"), std::string::npos) << failure_at(1);
}

TEST_F(Outage, EndsAConnectAtTheUsersLimits) {
  world_.cut_control_network();
  for (const auto& [name, seconds] : {std::pair("THESEUS_INIT_TIMEOUT", 30), {"THESEUS_HEARTBEAT_TIMEOUT", 10}}) {
    world_.set({{name, std::to_string(seconds)}});
    EXPECT_NE(dial(seconds + 4).status().message().find(name), std::string::npos);
  }
}

TEST_F(Outage, ThatOnlyTheReceiverNoticesWakesTheSender) {
  const auto sender = dial(5).value(), receiver = listener_.accept().value();
  world_.pause(5);
  for (const std::shared_ptr<Tcp>& end : world_.kernel.connections(1)) end->forgotten = true;
  EXPECT_FALSE(receiver->answers());
  EXPECT_TRUE(world_.kernel.run(5, [&] { return receiver->answers(); }));
  receiver->close();
}

TEST_F(Outage, BeforeAcceptLosesNoDataConnection) {
  const auto sender = dial(5).value();
  const Hello hello{.communicator = sender->id(), .source = 0, .destination = 1};
  const Socket early = ProcessServer::connect({World::address_of(1)}, hello, Deadline::after(1)).value();
  world_.pause(1000);
  bool has_arrived = false;
  World::server().register_handler(sender->id(), Purpose::Data, 1,
                                   [&](const Hello&, const Socket&) { has_arrived = true; });
  EXPECT_TRUE(has_arrived);
}

}  // namespace
}  // namespace theseus::simulated
