// The net plugin's data path over RDMA, unchanged, on simulated NICs under drawn faults; and the speed of its detours.
#include <gtest/gtest.h>

#include <iostream>
#include <numeric>

#include "net_plugin/pinned_buffer.h"
#include "net_plugin/rdma/memory.h"
#include "unit/rdma_paths/plugin_job.h"

namespace theseus::simulated {
namespace {

using Fault = World::Fault;

// With an eighth of the rest for each, the size of the last buffer tells how much was left.
size_t pinned_room() {
  std::array<std::unique_ptr<nccl_net::PinnedBuffer>, 12> buffers;
  for (auto& buffer : buffers) buffer = nccl_net::PinnedBuffer::make().value();
  return buffers.back()->size();
}

class PluginRun {
 public:
  explicit PluginRun(uint64_t seed) : world_(seed), job_(with_hardware(world_)) {
    world_.set({{"NCCL_IB_QPS_PER_CONNECTION", world_.one_of({"", "", "2", "3"})},
                {"NCCL_IB_SPLIT_DATA_ON_QPS", world_.one_of({"", "1"})},
                {"NCCL_IB_ADAPTIVE_ROUTING", world_.one_of({"", "1"})},
                {"NCCL_IB_USE_INLINE", world_.one_of({"", "1"})},
                {"NCCL_IB_TIMEOUT", world_.one_of({"", "14", "18"})},
                {"NCCL_NET_GDR_LEVEL", world_.one_of({"", "SYS"})}});
    for (int index = world_.one_of({1, 1, 2, 2, 3}); index-- > 0;) {
      const int rail = world_.one_in(4) ? world_.draw(world_.nics) : index % world_.nics;
      job_.connect({.source = world_.one_in(6) ? 1 : 0,
                    .rails = {rail, world_.one_in(8) ? world_.draw(world_.nics) : rail},
                    .on_gpu = {world_.one_in(2), world_.one_in(2)},
                    .ll128 = world_.one_in(2),
                    .depth = world_.one_of<size_t>({2, 8, 8, 32}),
                    .group = world_.one_of<size_t>({1, 1, 1, 3, 8})});
    }
  }

  // Returns what tells two runs apart.
  uint64_t run() {
    if (!world_.one_in(6)) run_healthy(world_.one_of({1, 1, 1, 1, 1, 6}));
    for (int parts = world_.one_of({1, 1, 1, 2}); parts > 0; --parts) run_with_faults();
    const int ending = world_.draw(8);
    if (ending < 2) expect_traffic_to_return();
    if (ending == 2) expect_an_error();
    if (ending == 3) abort_an_end();
    if (ending == 4 || ending == 5) close_when_done();
    return world_.fabric.digest;
  }

 private:
  static World& with_hardware(World& world) {
    world.draw_hardware();
    return world;
  }
  PluginJob::Connection& last() { return job_.connections.back(); }
  Nic& own_nic(int side) { return world_.fabric.nic(last().shape.source ^ side, last().shape.rails[side]); }

  void queue_a_burst() {
    const double seconds = world_.one_of({2e-4, 1e-3, 1e-3, 2e-3});
    const auto bytes = world_.one_of<uint32_t>({20'000, 512 << 10, 1 << 20, 4 << 20, 9 << 20});
    job_.queue(seconds, bytes, bytes < (1 << 20) || world_.one_in(2));
  }
  // The longest pause outlasts unused queue pairs and pinned memory.
  void pause() { world_.pause(world_.one_in(40) ? 11 : world_.one_of({0.0, 5e-3, 0.1, 0.3})); }

  void run_healthy(int bursts) {
    for (; bursts > 0; --bursts) {
      queue_a_burst();
      if (world_.one_in(2)) world_.sometime(1e-3, [this] { world_.disturb_hosts(); });
      world_.finish(job_);
      pause();
    }
    require(job_.memory.detoured_bytes == 0, "a healthy job's data takes a detour");
    require(job_.memory.repeated_bytes == 0, "a healthy job's data is written twice");
  }

  // One that leaves a safe way for as long as it lasts. A GPU's memory needs a near NIC that writes to itself.
  Fault draw_lasting_fault() {
    const auto has_gpu = [](const PluginJob::Connection& each) { return each.shape.on_gpu[0] || each.shape.on_gpu[1]; };
    const Fault worst = world_.nics == 1                                 ? Fault::Tenth
                        : std::ranges::any_of(job_.connections, has_gpu) ? Fault::Deaf
                                                                         : Fault::Refuses;
    return static_cast<Fault>(world_.draw(static_cast<int>(worst) + 1));
  }

  void run_with_faults() {
    world_.mend();
    if (!world_.one_in(5)) {
      Nic& nic = world_.one_in(5) ? world_.draw_nic() : own_nic(world_.draw(2));
      world_.sometime(5e-4, [this, &nic] { world_.inflict(nic, draw_lasting_fault()); });
    }
    for (int bursts = 2; bursts > 0; --bursts) {
      queue_a_burst();
      for (int count = world_.draw(4); count > 0; --count) {
        world_.sometime(world_.one_of({3e-4, 1e-3, 1e-3, 0.4}),
                        [this] { world_.one_in(3) ? world_.disturb_hosts() : world_.disturb_fabric(); });
      }
      world_.finish(job_);
      pause();
      // The next burst may be on a detour.
      if (bursts > 1 && world_.one_in(3)) world_.sometime(3e-4, [this] { world_.interrupt_a_transfer(); });
    }
  }

  void expect_traffic_to_return() {
    world_.mend();
    // The judge gets 20 of its windows, also where a detour over idle NICs makes the bursts that much shorter.
    for (int burst = 0; burst < 10 * world_.nics && !has_problem(); ++burst) {
      world_.pause(0.5);
      job_.memory.detoured_bytes = 0;
      job_.queue(2e-3, 2 << 20);
      world_.finish(job_);
      if (job_.memory.detoured_bytes > 0) continue;
      if (pinned_room() != pinned_room_) world_.pause(15);
      // Else a detour may still be on, which had yet to carry data.
      if (pinned_room() == pinned_room_) return;
    }
    report(job_.memory.detoured_bytes > 0 ? "traffic does not return to its own NIC" : "memory stays pinned");
  }

  void expect_an_error() {
    world_.mend();
    const int side = world_.draw(2);
    const bool is_unsafe = last().shape.on_gpu[side] && world_.fabric.nics_per_switch == 1 && world_.nics > 1;
    for (int rail = 0; rail < world_.nics; ++rail) {
      Nic& nic = world_.fabric.nic(own_nic(side).host, rail);
      if (!is_unsafe) world_.inflict(nic, world_.one_of({Fault::Silent, Fault::Down, Fault::Dead}));
    }
    if (is_unsafe) world_.inflict(own_nic(side), Fault::Dead);
    job_.may_fail = true;
    job_.queue(2e-4, 1 << 20);
    world_.finish(job_, 45);  // NCCL's NICs give up after 34 s
    const auto& [sender, receiver] = last().sides;
    const std::string both = sender.failure.message() + receiver.failure.message();
    require(!receiver.failure.ok(), "a receive succeeds although there is no safe way");
    require(both.find(own_nic(side).name) != std::string::npos, "no error names the NIC");
    require(!is_unsafe || both.find("no NIC can copy") != std::string::npos, "no error names the copies");
  }

  void abort_an_end() {
    queue_a_burst();
    world_.run(job_, 1e-6 * world_.draw(400));
    world_.note("an end aborts");
    job_.may_fail = true;
    PluginJob::close(last().sides[world_.draw(2)]);
    world_.finish(job_);
  }

  // An end that is done may leave at once, and the other must still succeed.
  void close_when_done() {
    world_.note("ends close when they are done");
    for (PluginJob::Side& side : last().sides) side.closes_when_done = true;
    job_.queue(1e-4, 1 << 20, /*mixed=*/true);
    world_.sometime(1.5e-4, [this] { world_.disturb_fabric(); });
    world_.finish(job_);
  }

  // NOLINTNEXTLINE(bugprone-throwing-static-initialization): it is taken before any connection exists
  static inline const size_t pinned_room_ = pinned_room();
  World world_;
  PluginJob job_;
};

TEST(PluginSimulation, MessagesArriveExactlyAndSafelyOrFailClearly) {
  const size_t room = pinned_room();
  for_seeds([](uint64_t seed) { PluginRun(seed).run(); });
  EXPECT_EQ(pinned_room(), room) << "pinned memory is left";
}

// A dead card under a crossed connection, and a receive that is posted while a closed sender's pieces are copied.
TEST(PluginSimulation, RareSeedsPass) {
  for (const uint64_t seed : {415, 7113}) PluginRun(seed).run();
}

TEST(PluginSimulation, ASeedReplays) {
  std::vector<uint64_t> digests;
  for (uint64_t seed = 1; seed <= 8; ++seed) digests.push_back(PluginRun(seed).run());
  for (uint64_t seed = 8; seed >= 1; --seed) EXPECT_EQ(PluginRun(seed).run(), digests[seed - 1]) << "seed " << seed;
}

// Every NIC of a host sends bursts of NCCL's chunks over two channels. A loopback is as fast as a link.
class BusyHost {
 public:
  static constexpr double kBurstSeconds = 5e-3;

  BusyHost(int nics, bool on_gpu) : job(with_nics(nics)) {
    world.set({});
    for (int channel = 0; channel < 2 * nics; ++channel)
      job.connect({.rails = {channel % nics, channel % nics}, .on_gpu = {on_gpu, on_gpu}});
    healthy_seconds_ = burst();
    EXPECT_LT(healthy_seconds_, 1.02 * kBurstSeconds);
  }

  // Its time, as a multiple of the healthy one.
  double burst() {
    world.pause(0.1);
    job.queue(kBurstSeconds / 2, 512 << 10);
    return world.finish(job) / healthy_seconds_;
  }

  World world{0};
  PluginJob job;

 private:
  World& with_nics(int nics) {
    world.nics = nics;
    return world;
  }

  double healthy_seconds_ = 1;
};

// NICs of a host, the percentage that is left of one, and whether the buffers are on GPUs.
class DetourSpeed : public ::testing::TestWithParam<std::tuple<int, int, bool>> {};

TEST_P(DetourSpeed, IsNearTheBoundFromTheThirdBurstOn) {
  const auto [nics, percent, on_gpu] = GetParam();
  // A slow link is the same at either end.
  for (int faulty_host = percent == 0 ? 0 : 1; faulty_host < 2; ++faulty_host) {
    BusyHost host(nics, on_gpu);
    host.world.inflict(host.world.fabric.nic(faulty_host, 0), percent == 50   ? Fault::Half
                                                              : percent == 10 ? Fault::Tenth
                                                              : on_gpu        ? Fault::Silent
                                                                              : Fault::Dead);
    const double bound = nics / (nics - 1 + percent / 100.0);
    std::vector<double> ratios(5);
    for (double& ratio : ratios) ratio = host.burst() / bound;
    std::cout << ::testing::PrintToString(GetParam()) << " on host " << faulty_host
              << ", times the bound: " << ::testing::PrintToString(ratios) << '\n';
    EXPECT_LT(*std::max_element(ratios.begin() + 2, ratios.end()), 1.1);
  }
}

INSTANTIATE_TEST_SUITE_P(Simulated, DetourSpeed,
                         ::testing::Combine(::testing::Values(2, 8), ::testing::Values(50, 10, 0), ::testing::Bool()));

TEST(Staging, DeliversWhatASenderHasLeftBehindWhileOtherMemoryIsDeregistered) {
  BusyHost host(2, /*on_gpu=*/true);
  host.world.inflict(host.world.fabric.nic(1, 0), Fault::Silent);
  host.burst();
  host.world.fabric.nic(1, 0).loopback_speed = 1e-3;
  auto& [sender, receiver] = host.job.connections.front().sides;
  sender.closes_when_done = true;
  host.job.queue(1e-6, 512 << 10);
  host.world.run(host.job, 2e-3);
  ASSERT_TRUE(sender.end == nullptr && receiver.done < sender.done);
  char other = 0;
  receiver.end->deregister_memory(receiver.end->register_memory({&other, 1}).value());
  host.world.finish(host.job);
}

// Towards a host with more NICs, the second port of a fused device has a further path.
TEST(Staging, IsNotNeededByAnyPortOfTheOwnFusedDevice) {
  World world(0);
  world.set({});
  std::vector<const verbs::Port*> by_path;
  for (const int rail : {0, 1, 1, 2}) by_path.push_back(verbs::port_named(world.fabric.nic(0, rail).name));
  const auto ports = nccl_net::EndPorts::of(by_path, 2);
  EXPECT_EQ(ports.near, first_paths(3));
}

TEST(SpareKeys, LastOnlyAsLongAsADetour) {
  BusyHost host(4, /*on_gpu=*/false);
  const Fabric& fabric = host.world.fabric;
  const size_t nccls = 2 * host.job.connections.size() * 8 * NcclBuffer::kBytes;
  EXPECT_LT(fabric.registered_bytes(), nccls + nccls / 100);
  host.world.inflict(host.world.fabric.nic(1, 0), Fault::Dead);
  host.burst();
  EXPECT_GT(fabric.registered_bytes(), nccls + nccls / 2);
  host.world.mend();
  for (int burst = 0; burst < 30; ++burst, host.world.pause(0.5)) host.burst();
  EXPECT_LT(fabric.registered_bytes(), nccls + nccls / 100);
}

TEST(SpareKeys, GiveWayToANewConnection) {
  BusyHost host(4, /*on_gpu=*/false);
  host.world.inflict(host.world.fabric.nic(1, 0), Fault::Tenth);
  for (int burst = 0; burst < 3; ++burst) host.burst();
  ASSERT_GT(host.job.memory.detoured_bytes, 0U);
  host.world.fabric.lockable_bytes = host.world.fabric.registered_bytes();
  host.job.queue(1e-3, 512 << 10);
  host.world.run(host.job, 1e-4);
  host.job.connect({.rails = {1, 1}});
  host.burst();
}

// Its process is stopped, so not even its service takes completions and posts receives.
TEST(PausedReceiver, IsWaitedForWhenProbesHaveUsedUpItsReceives) {
  BusyHost host(1, /*on_gpu=*/false);
  host.world.pause_polling(1, 300);
  host.world.fabric.nic(1, 0).hides_completions = true;
  host.job.queue(1e-6, 512 << 10);
  host.world.run(host.job, 200);
  host.world.mend();
  host.world.finish(host.job);
}

// A link that is below its nominal speed makes the sender measure an idle NIC.
TEST(Padding, LeavesDataAndOffersOnTheirOwnNic) {
  World world(0);
  world.poll_ns = 40'000;  // so that padding and data arrive between the same two turns
  world.set({});
  PluginJob job(world);
  job.connect({});
  for (const int rail : {0, 1}) world.inflict(world.fabric.nic(0, rail), Fault::Half);
  job.queue(0.01, 512 << 10);
  world.finish(job);
  EXPECT_GT(world.fabric.nic(0, 1).sent_bytes, 0U);
  EXPECT_EQ(world.fabric.nic(1, 1).sent_bytes, 0U);
  EXPECT_EQ(job.memory.detoured_bytes, 0U);
}

TEST(SlowLoopback, GetsTheDetourWithdrawn) {
  BusyHost host(2, /*on_gpu=*/true);
  host.world.fabric.nic(1, 0).loopback_speed = 0.05;
  host.world.inflict(host.world.fabric.nic(0, 0), Fault::Half);
  std::vector<double> times(30);
  for (double& time : times) time = host.burst();
  std::cout << "times the healthy time: " << ::testing::PrintToString(times) << '\n';
  EXPECT_GT(std::ranges::max(times), 2.2) << "no detour was tried";
  EXPECT_LT(std::accumulate(times.begin() + 10, times.end(), 0.0) / 20, 1.1 * 2);
}

}  // namespace
}  // namespace theseus::simulated
