#include "net_plugin/detours.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <deque>
#include <random>
#include <vector>

namespace theseus::nccl_net {
namespace {

constexpr uint32_t kMessageBytes = 512 << 10;

// One host of a training job in simulated time. In each step its connections send a burst, and then it computes.
class Host {
 public:
  struct Shape {
    size_t nics = 4;
    size_t busy = nics;  // the first so many have two connections each
    double gigabits = 400;
    double stated = gigabits;  // by the links
    size_t fused = 1;
  };
  explicit Host(const Shape& shape) : shape_(shape) {
    health.fill(1);
    for (size_t index = 0; index < 2 * shape.busy; ++index) {
      const size_t own = index / 2 / shape.fused * shape.fused;
      senders_.push_back({own, connect(own)});
    }
  }

  NicRecord& nic(size_t index) { return nics_[index]; }

  Detours connect(size_t own, size_t standby_count = 0) {
    std::vector<PathRecords> records;
    for (size_t path = 0; path < shape_.nics; ++path) {
      const size_t nic = (own + path) % shape_.nics;
      records.push_back({&nics_[nic], &paths_[nic]});
    }
    return {records, shape_.fused, static_cast<uint32_t>(1000 * shape_.stated), Detours::kRdmaTiming, standby_count};
  }

  struct Outcome {
    double time = 0;      // over that of healthy NICs
    double detoured = 0;  // this and the next: over the job's bytes
    double padding = 0;
    int gains = 0;
  };
  // A burst of long messages takes 5 ms at 400 Gbit/s.
  Outcome run(int steps, uint32_t message_bytes = kMessageBytes, uint64_t window = 4) {
    const double rate = shape_.gigabits / 8, message_ns = kMessageBytes / rate;
    outcome_ = {};
    for (int step = 0; step < steps; ++step, now += 45'000'000) {
      const uint64_t began = now;
      total_ += burst;
      while (std::ranges::any_of(senders_, [&](const Sender& each) { return each.done < total_; })) {
        now += static_cast<uint64_t>(message_ns * (chance_() % 1000 < pauses_per_mille ? 400 : poll_interval));
        nics_[1].delivered += static_cast<uint64_t>(to_other_hosts * poll_interval * kMessageBytes);
        for (Sender& sender : senders_) {
          poll(sender);
          const bool is_light = has_path(light, sender.own);
          while (sender.posted < std::min(total_, sender.done + (is_light ? 1 : window)))
            post(sender, is_light ? 4096 : message_bytes);
        }
      }
      outcome_.time += static_cast<double>(now - began);
    }
    const double bytes = 2.0 * steps * static_cast<double>(burst) * message_bytes,
                 all = bytes * static_cast<double>(shape_.busy);
    return {outcome_.time * rate / bytes, outcome_.detoured / all, outcome_.padding / all, outcome_.gains};
  }

  std::array<double, kMaxPaths> health = {};
  uint64_t burst = 240;        // messages of a connection in a step
  double poll_interval = 0.2;  // over the time of a message
  double to_other_hosts = 0;   // the fraction of its rate that NIC 1 also delivers, over healthy paths
  uint64_t round_trip_ns = 8'000;
  PathSet light = 0;              // NICs whose connections send only short messages
  double copy_cost = 0;           // how often a detoured byte also passes its own NIC
  uint32_t pauses_per_mille = 0;  // of the threads' polls
  uint64_t now = 1'000'000'000;

 private:
  struct Write {
    uint64_t message, done_ns;
    uint32_t bytes;
    size_t path;
  };
  struct Sender {
    size_t own;
    Detours detours;
    std::array<std::deque<Write>, kMaxPaths> writes = {};
    std::deque<Write> copies = {};
    uint64_t posted = 0, done = 0;
  };

  void poll(Sender& sender) {
    const bool was_busy = sender.done < sender.posted;
    sender.done = sender.posted;
    for (size_t path = 0; path < shape_.nics; ++path) {
      std::deque<Write>& writes = sender.writes[path];
      if (writes.empty()) continue;
      for (; !writes.empty() && writes.front().done_ns <= now; writes.pop_front())
        sender.detours.delivered(path, writes.front().bytes);
      was_busy ? sender.detours.look(path, now) : sender.detours.skip(path, now);
      for (const Write& write : writes) sender.done = std::min(sender.done, write.message);
    }
    for (const Write& copy : sender.copies) sender.done = std::min(sender.done, copy.message);
    for (; !sender.copies.empty() && sender.copies[0].done_ns <= now; sender.copies.pop_front())
      write(sender, sender.copies[0].path, sender.copies[0].message, sender.copies[0].bytes);
    sender.detours.review(now, sender.done < sender.posted);
    outcome_.gains += sender.detours.take_gains() != 0 ? 1 : 0;
    for (; const auto path = sender.detours.needs_padding(); outcome_.padding += kMessageBytes)
      write(sender, *path, UINT64_MAX, kMessageBytes);
  }

  void post(Sender& sender, uint32_t bytes) {
    const Detours::Parts parts = sender.detours.divide(bytes, sender.detours.wanted());
    for (size_t path = 0; path < shape_.nics; ++path) {
      if (parts[path] == 0) continue;
      if (path > 0 && copy_cost > 0) {
        sender.copies.push_back({sender.posted, occupy(sender.own, copy_cost * parts[path]), parts[path], path});
      } else {
        write(sender, path, sender.posted, parts[path]);
      }
      if (path >= shape_.fused) outcome_.detoured += parts[path];
    }
    ++sender.posted;
  }

  uint64_t occupy(size_t nic, double bytes) {
    return free_ns_[nic] =
               std::max(free_ns_[nic], now) + static_cast<uint64_t>(8 * bytes / shape_.gigabits / health[nic]);
  }

  void write(Sender& sender, size_t path, uint64_t message, uint32_t bytes) {
    const uint64_t sent_ns = occupy((sender.own + path) % shape_.nics, bytes);
    sender.detours.posted(path, bytes);
    if (sender.writes[path].empty()) sender.detours.skip(path, now);
    sender.writes[path].push_back({message, sent_ns + round_trip_ns, bytes, path});
  }

  const Shape shape_;
  std::array<NicRecord, kMaxPaths> nics_;
  std::array<PathRecord, kMaxPaths> paths_;
  std::vector<Sender> senders_;
  std::array<uint64_t, kMaxPaths> free_ns_ = {};
  uint64_t total_ = 0;
  Outcome outcome_;
  std::minstd_rand chance_{1};  // NOLINT(cert-msc32-c,cert-msc51-cpp): the same run each time
};

TEST(Detours, HealthyTrafficStaysOnItsNic) {
  for (const uint32_t pauses : {0, 5}) {
    for (const size_t busy : {1, 4}) {
      Host host({.busy = busy});
      host.pauses_per_mille = pauses;
      for (const uint32_t bytes : {kMessageBytes, 32U << 10, kMessageBytes}) {
        const Host::Outcome outcome = host.run(30, bytes);
        EXPECT_EQ(outcome.detoured + outcome.padding, 0) << pauses << " pauses, " << busy << " busy, " << bytes;
      }
    }
  }
}

TEST(Detours, LinksThatClaimTooMuchCostOnlyRarePadding) {
  for (const size_t busy : {1, 4}) {
    Host host({.busy = busy, .gigabits = 10, .stated = 400});
    const Host::Outcome outcome = host.run(100);
    EXPECT_EQ(outcome.detoured, 0);
    EXPECT_EQ(outcome.padding > 0, busy == 1);
    EXPECT_LT(outcome.padding, 0.002);
    EXPECT_LT(outcome.time, 1.01);
  }
}

TEST(Detours, AnEvenlySlowNetworkGetsNone) {
  Host host({});
  host.run(5);
  host.health.fill(0.1);
  EXPECT_EQ(host.run(5).detoured, 0);
}

TEST(Detours, ASlowNicKeepsItsShareAndGetsTheRestBack) {
  for (const double gigabits : {400.0, 10.0, 0.1}) {
    for (const size_t nics : {2, 4, 8}) {
      for (const double health : {0.5, 0.1, 0.01}) {
        SCOPED_TRACE(::testing::Message() << nics << " x " << gigabits << " Gbit/s, health " << health);
        Host host({.nics = nics, .gigabits = gigabits});
        host.run(2);
        host.health[1] = health;
        host.run(2);
        const auto count = static_cast<double>(nics);
        EXPECT_LT(host.run(20).time, 1.1 * count / (count - 1 + health));
        host.health[1] = 1;
        host.run(5);
        EXPECT_EQ(host.run(2).detoured, 0);
      }
    }
  }
}

TEST(Detours, ShortCallsDoNotOverloadASlowNic) {
  for (const size_t nics : {2, 4, 8}) {
    for (const double health : {0.5, 0.1}) {
      Host host({.nics = nics});
      host.run(2);
      host.health[1] = health;
      host.run(2);
      host.burst = 16;
      const auto count = static_cast<double>(nics);
      EXPECT_LT(host.run(200, kMessageBytes, 8).time, 1.1 * count / (count - 1 + health)) << nics << " " << health;
    }
  }
}

TEST(Detours, AVerySlowNicIsLeftAfterAFewWrites) {
  for (const auto& [gigabits, health] : {std::pair(0.02, 0.1), {400.0, 0.001}}) {
    for (uint64_t earlier = 240; earlier < 248; ++earlier) {  // the fault comes at any point of a window
      SCOPED_TRACE(::testing::Message() << gigabits << " Gbit/s, after " << earlier);
      Host host({.gigabits = gigabits});
      host.burst = earlier;
      host.run(1);
      host.health[1] = health;
      host.burst = 5;
      host.run(1);
      host.burst = 16;
      EXPECT_GT(host.run(1).detoured, 0.85 / 4);
      host.burst = 240;
      if (health == 0.1) {
        EXPECT_LT(host.run(1).time, 1.1 * 4 / 3.1);
      }
    }
  }
}

TEST(Detours, SingleLateWritesBeginNone) {
  for (const double gigabits : {400.0, 0.02}) {
    Host host({.gigabits = gigabits});
    for (int round = 0; round < 10; ++round) {
      host.health[1] = 1;
      host.burst = 240;
      EXPECT_EQ(host.run(1).detoured, 0) << gigabits;
      host.health[1] = 0.001;
      host.burst = 1;
      host.run(1);
    }
  }
}

TEST(Detours, IdleNicsHelpOneThatWasSlowFromTheStart) {
  for (const double health : {0.5, 0.1}) {
    Host host({.busy = 1});
    host.health[0] = health;
    host.run(2);
    EXPECT_LT(host.run(50).time, 0.5) << health;
    host.health[0] = 1;
    host.run(20);
    EXPECT_EQ(host.run(2).detoured, 0) << health;
  }
}

TEST(Detours, ANicThatShowsItsFullRateIsBackAfterAFewWindows) {
  for (uint64_t earlier = 64; earlier < 72; ++earlier) {  // it recovers at any point of a window
    Host host({.gigabits = 0.1});
    host.poll_interval = 0.02;  // so that even small parts are seen in flight
    host.health[1] = 0.1;
    host.burst = earlier;
    EXPECT_GT(host.run(1).detoured, 0);
    host.health[1] = 1;
    host.burst = 8;  // one window
    host.run(7);
    EXPECT_EQ(host.run(1).detoured, 0) << earlier;
  }
}

TEST(Detours, ANicComesBackWhereRoundTripsLimitAllRates) {
  for (const size_t busy : {1, 4}) {
    Host host({.busy = busy});
    host.round_trip_ns = 200'000;
    host.health[0] = 0.001;
    EXPECT_GT(host.run(2, 128 << 10).detoured, 0);
    host.health[0] = 1;
    host.run(50, 128 << 10);
    EXPECT_EQ(host.run(2, 128 << 10).detoured, 0) << busy;
  }
}

TEST(Detours, LightTrafficOnOtherNicsHidesNoSlowOne) {
  Host host({});
  host.light = 0b1110;
  host.run(3);
  host.health[0] = 0.1;
  host.run(2);
  EXPECT_LT(host.run(20).time, 1.1 * 4 / 3.1);
}

// As in an all-to-all, where three hosts share a peer's NIC that is at a tenth.
TEST(Detours, TrafficToOtherHostsDoesNotOverloadAPeersSlowNic) {
  Host host({.nics = 2});
  host.health[1] = 0.1 / 3;
  host.to_other_hosts = 0.4;
  host.run(2);
  EXPECT_NEAR(0.5 - host.run(5).detoured, 0.1 / 1.1, 0.03);
  host.health[1] = 0.6;  // all that the other hosts leave
  host.run(5);
  EXPECT_EQ(host.run(2).detoured, 0);
}

TEST(Detours, TwoSlowNicsDoNotLoadEachOther) {
  Host host({});
  host.health = {1, 0.1, 0.5, 1};
  host.run(3);
  EXPECT_LT(host.run(20).time, 1.1 * 4 / 2.6);
}

TEST(Detours, FusedPortsShareByTheirSpeeds) {
  Host host({.fused = 2});
  const Host::Outcome healthy = host.run(5);
  EXPECT_EQ(healthy.detoured, 0);
  EXPECT_LT(healthy.time, 1.01);
  host.health[1] = 0.1;
  host.run(2);
  EXPECT_LT(host.run(20).time, 1.1 * 4 / 3.1);
}

// They queue nowhere, so they say nothing about a NIC's speed.
TEST(Detours, ShortMessagesBetweenBurstsChangeNoVerdict) {
  Host host({});
  host.health[1] = 0.1;
  host.run(3);
  for (int step = 0; step < 5; ++step) {
    host.run(10, 32 << 10, 1);
    EXPECT_LT(host.run(1).time, 1.1 * 4 / 3.1);
  }
}

TEST(Detours, OnlyAFasterOneCountsAsAGain) {
  for (const double copy_cost : {0, 1, 2}) {
    Host host({});
    host.copy_cost = copy_cost;
    EXPECT_EQ(host.run(5).gains, 0);
    host.health[1] = 0.5;
    EXPECT_EQ(host.run(20).gains > 0, copy_cost == 0) << copy_cost;
  }
}

TEST(Detours, AGainIsMeasuredAlthoughEachBurstIsPostedAtOnce) {
  Host host({});
  host.burst = 120;
  host.run(5, kMessageBytes, host.burst);
  host.health[1] = 0.25;
  EXPECT_GT(host.run(40, kMessageBytes, host.burst).gains, 0);
}

// As where the NIC's PCIe link is what is slow.
TEST(Detours, OneThatIsSlowerIsWithdrawn) {
  Host host({});
  host.health[1] = 0.25;
  host.copy_cost = 2;
  EXPECT_GT(host.run(3).detoured, 0);
  EXPECT_LT(host.run(50).time, 1.05 / 0.25);
}

TEST(Detours, OneThatWasSlowerOnlyForAMomentSoonResumes) {
  Host host({});
  host.health[1] = 0.25;
  host.copy_cost = 2;
  host.burst = 24;
  for (const bool detours : {true, false}) {
    for (int steps = 0; (host.run(1).detoured > 0) != detours; ++steps) ASSERT_LT(steps, 50);
  }
  host.copy_cost = 0;
  EXPECT_GT(host.run(10).detoured, 0);  // about 20 windows
}

TEST(Detours, AForcedOneIsNeitherWithdrawnNorEnded) {
  for (const double health : {1.0, 0.25}) {
    Host host({.busy = 1});
    host.health[0] = health;
    host.copy_cost = 2;
    host.run(2);
    host.nic(0).forces_detours = true;
    host.run(1);
    const uint64_t before = host.nic(0).detoured;
    EXPECT_NEAR(host.run(100).detoured, 0.75, 0.001) << health;
    EXPECT_GT(host.nic(0).detoured, before);
  }
}

TEST(Detours, AForcedOneLeavesOutTroubledAndStandbyPaths) {
  Host host({});
  Detours detours = host.connect(0, /*standby_count=*/1), other = host.connect(1);
  host.nic(0).forces_detours = true;
  detours.review(host.now, false);
  other.review(host.now, false);
  EXPECT_FALSE(other.active());
  EXPECT_EQ(detours.wanted(), first_paths(3));
  detours.set_troubled(only_path(1), host.now);
  EXPECT_EQ(detours.divide(kMessageBytes, 0b101), (Detours::Parts{kMessageBytes / 2, 0, kMessageBytes / 2}));
  EXPECT_EQ(detours.share(1) + detours.share(3), 0);
}

TEST(Detours, ANewConnectionKnowsWhatTheHostKnows) {
  Host host({});
  host.health[1] = 0.1;
  host.run(2);
  for (const size_t nic : {0, 1}) {
    Detours added = host.connect(nic);
    added.review(host.now, false);
    EXPECT_NEAR(added.share(0), nic == 0 ? 1 : 0.4 / 3.1, 0.02);
  }
}

TEST(Detours, PartsAreWholeLinesAndAddUp) {
  Host host({.nics = kMaxPaths});
  Detours detours = host.connect(0);
  detours.set_troubled(only_path(0), host.now);
  std::minstd_rand chance(1);  // NOLINT(cert-msc32-c,cert-msc51-cpp)
  for (int round = 0; round < 10'000; ++round) {
    const auto bytes = static_cast<uint32_t>(chance() >> chance() % 24);
    const auto usable = static_cast<PathSet>(1 + chance() % 255);
    const Detours::Parts parts = detours.divide(bytes, usable);
    uint64_t offset = 0;
    for (size_t path = 0; path < kMaxPaths; offset += parts[path++]) {
      if (parts[path] == 0) continue;
      ASSERT_EQ(usable >> path & 1, 1U);
      ASSERT_EQ(offset % kLineBytes, 0U);
    }
    ASSERT_EQ(offset, bytes);
  }
}

}  // namespace
}  // namespace theseus::nccl_net
