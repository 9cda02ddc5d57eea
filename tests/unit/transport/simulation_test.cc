// The real ports, reconnection and failover over a simulated network and clock, under drawn faults.
//
// THESEUS_TEST_SEEDS=FIRST-LAST runs other seeds than the first 500; a seed always replays the same run.
#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>
#include <memory>
#include <random>
#include <string>
#include <utility>
#include <vector>

#include "base/env.h"
#include "unit/transport/fake_world.h"

namespace theseus::simulation_test {
namespace {

using testing::CheckedStream;
using testing::FakeNetwork;
using testing::FakeWorld;
using testing::kMillisecondNs;

constexpr uint64_t kLimitMs = 2000;  // THESEUS_HEARTBEAT_TIMEOUT
#if defined(__SANITIZE_THREAD__) || defined(__SANITIZE_ADDRESS__)
constexpr const char* kSeeds = "1-20";  // a seed takes up to fifty times as long there
#else
constexpr const char* kSeeds = "1-500";
#endif

// Rank 1 numbers its NICs `shift` higher than rank 0 does.
PeerRails shifted(int rails, int shift) {
  PeerRails paired;
  for (; shift > 0 && paired.primary < rails; ++paired.primary)
    paired.pairs.push_back({paired.primary, (paired.primary + shift) % rails});
  return paired;
}

class Simulation {
 public:
  explicit Simulation(uint64_t seed)
      : random_(seed),
        rails_(one_of<int>({1, 1, 2, 2, 3, 4, 8})),
        rate_(one_of<double>({5e6, 125e6, 3e9, 50e9})),
        world_(rails_, 1, nullptr, true, rails_ > 1 && draw(4) == 0 ? rails_ - 1 : 0, std::make_shared<Departures>(2),
               shifted(rails_, static_cast<int>(seed % 3))) {
    network().tick_ns = 2 * kMillisecondNs;
    network().late_acknowledgements = true;
    network().shows_idle_ends = seed % 5 == 0;
    heal();
    // The ports are made under the first faults.
    if (draw(3) == 0) change_rails(draw_rail());
    for (int channel = 0, count = 1 + static_cast<int>(draw(4)); channel < count; ++channel) {
      const auto source = static_cast<int>(draw(2));
      const int rail = draw_rail();
      CheckedStream& stream = world_.stream(source, rail, channel);
      const uint64_t buffers = draw(4);
      if (buffers == 0) stream.use_registered_buffers();
      if (buffers == 1) stream.use_unregistered_buffers();
    }
  }

  // One rail keeps working, although its connections break too. The others do anything, and may stay dead.
  void run_with_a_path() {
    const int kept = draw_rail();
    change_rails(kept);
    for (uint64_t steps = 2 + draw(8); steps > 0; --steps) {
      disturb_streams();
      world_.run_for(1 + draw(one_of<uint64_t>({10, 100, 700})));
      const uint64_t fault = draw(5);
      if (fault == 0) network().reset_connections(draw_rail());
      if (fault == 1) network().forget_connections(draw_rail());
      if (fault == 2) change_rails(kept);
      if (fault == 3) break_one_connection();
    }
    if (draw(2) == 0) return world_.run_for(kLimitMs / 2);
    finish();
  }

  void run_through_an_outage() {
    finish();
    disturb_streams();
    world_.run_for(draw(20));
    cut_all();
    disturb_streams();
    world_.run_for(draw(kLimitMs));
    const int kept = draw_rail();
    if (draw(2) == 0) network().forget_connections(kept);
    change_rails(kept);
    finish();
  }

  void expect_recovery() {
    heal();
    // Failover learns of a recovery from traffic.
    const auto recovered = [this] { return avoided() == 0; };
    for (int round = 0; round < 200 && !recovered(); ++round) {
      world_.queue(4);
      finish();
      world_.run_for(100);
    }
    EXPECT_TRUE(recovered()) << "a path that works is still avoided";
    // One for each port and each spare, and at most one predecessor of each whose end was lost.
    EXPECT_LE(network().links().size(), 2 * (world_.streams.size() + 2 * static_cast<size_t>(rails_)));
  }

  void expect_an_error_in_time() {
    finish();
    cut_all();
    world_.queue(1);
    const uint64_t cut_ns = FakeNetwork::now();
    // Beyond the limit: noticing silence, one more attempt to connect, and the wait for news of a departure.
    const auto allowed_ns =
        static_cast<uint64_t>((kLimitMs / 1e3 + RailSender::silence_limit() + 2 + kDepartureNoticeSeconds) * 1e9);
    Status status;
    while (status.ok() && FakeNetwork::now() < cut_ns + allowed_ns) status = world_.step();
    ASSERT_EQ(status.code(), Code::RemoteError) << status.message();
    EXPECT_GE(FakeNetwork::now(), cut_ns + kLimitMs * kMillisecondNs);
    for (const char* part : {"no path to rank ", "for 2 s (THESEUS_HEARTBEAT_TIMEOUT)", "over rail "}) {
      EXPECT_NE(status.message().find(part), std::string::npos) << status.message();
    }
  }

  // Returns what tells two runs apart.
  std::pair<uint64_t, uint64_t> run() {
    const uint64_t start_ns = FakeNetwork::now();
    for (uint64_t parts = 1 + draw(3); parts > 0 && !::testing::Test::HasFailure(); --parts) {
      run_with_a_path();
      if (draw(3) == 0) run_through_an_outage();
    }
    finish();
    if (!::testing::Test::HasFailure()) draw(4) == 0 ? expect_an_error_in_time() : expect_recovery();
    return {FakeNetwork::now() - start_ns, network().connections()};
  }

 private:
  FakeNetwork& network() { return world_.network; }
  uint64_t draw(uint64_t end) { return random_() % end; }
  int draw_rail() { return static_cast<int>(draw(static_cast<uint64_t>(rails_))); }
  template <class T>
  T one_of(const std::vector<T>& values) {
    return values[draw(values.size())];
  }

  void heal() {
    for (int rail = 0; rail < rails_; ++rail) {
      network().set_rate(rail, rate_);
      network().set_refusing(rail, false);
    }
  }
  void change_rails(int kept) {
    for (int rail = 0; rail < rails_; ++rail) {
      network().set_rate(rail, rail == kept ? rate_ : one_of<double>({0, 0, rate_ / 20, rate_}));
      network().set_refusing(rail, rail != kept && draw(5) == 0);
    }
  }
  void cut_all() {
    for (int rail = 0; rail < rails_; ++rail) {
      if (draw(3) > 0) {
        network().set_rate(rail, 0);
      } else {
        network().set_refusing(rail, true);
        network().reset_connections(rail);
      }
    }
  }
  void break_one_connection() {
    if (network().links().empty()) return;
    testing::FakeLink& link = *one_of(network().links());
    const uint64_t how = draw(3);
    link.broken |= how != 0;
    link.forgotten |= how != 1;  // with both, only the sender learns of it
  }
  void disturb_streams() {
    for (CheckedStream& stream : world_.streams) {
      stream.total += draw(one_of<uint64_t>({1, 3, 60}));
      stream.reading = draw(5) > 0;
    }
  }
  void finish() {
    for (CheckedStream& stream : world_.streams) stream.reading = true;
    world_.finish();
  }
  uint64_t avoided() const {
    uint64_t ports = 0;
    for (int flow = 0; flow < 2 * rails_; ++flow)
      ports += flow_counters(FakeWorld::host_of(flow % 2), flow / 2).suspect.load();
    return ports;
  }

  std::mt19937_64 random_;
  const int rails_;
  const double rate_;  // bytes per second
  FakeWorld world_;
};

class SimulationTest : public ::testing::Test {
 protected:
  void SetUp() override {
    setenv("THESEUS_HEARTBEAT_TIMEOUT", std::to_string(kLimitMs / 1000).c_str(), 1);
    reload_settings();
  }
  void TearDown() override {
    unsetenv("THESEUS_HEARTBEAT_TIMEOUT");
    reload_settings();
  }
};

TEST_F(SimulationTest, MessagesArriveOnceAndInOrderWhileAnyPathWorks) {
  const char* const seeds = std::getenv("THESEUS_TEST_SEEDS");
  const std::string range = seeds == nullptr ? kSeeds : seeds;
  const uint64_t last = std::stoull(range.substr(range.find('-') + 1));
  for (uint64_t seed = std::stoull(range); seed <= last && !HasFailure(); ++seed) {
    SCOPED_TRACE("THESEUS_TEST_SEEDS=" + std::to_string(seed));
    Simulation(seed).run();
  }
}

// A change to failover can take a seed past its case. tests/past_bugs notices that.
TEST_F(SimulationTest, AvoidedPathsDoNotWaitForEachOthersSpares) { Simulation(862).run(); }

// Both paths are avoided, and the spare connection of the one on trial carries the other's messages.
TEST_F(SimulationTest, ATrialIsNotChargedForOtherPathsMessages) { Simulation(59819).run(); }

TEST_F(SimulationTest, ASeedReplays) {
  for (uint64_t seed = 1; seed <= 10; ++seed) {
    const auto first = Simulation(seed).run();
    EXPECT_EQ(Simulation(seed).run(), first) << "seed " << seed;
  }
}

}  // namespace
}  // namespace theseus::simulation_test
