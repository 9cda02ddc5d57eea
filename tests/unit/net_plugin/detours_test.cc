#include "net_plugin/shares.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <deque>
#include <numeric>
#include <random>
#include <vector>

namespace theseus::nccl_net {
namespace {

constexpr size_t kNics = 4;
constexpr PathSet kAllPaths = 15;
constexpr uint32_t kMessageBytes = 512 << 10;
constexpr uint64_t kSecond = 1'000'000'000;

// A collective in simulated time: a connection on each NIC, in processes of their own, with 8 messages in flight.
// None gets ahead of the slowest by more than those.
class Collective {
 public:
  // `gigabits`: of healthy NICs. `told`: what their links claim.
  Collective(double gigabits, double told) : healthy_(gigabits / 8) {
    rates.fill(healthy_);
    for (size_t nic = 0; nic < kNics; ++nic)
      senders_.push_back({Shares(kNics, static_cast<uint32_t>(1000 * told), 2'000'000)});
  }

  struct Outcome {
    double speed;    // over that of healthy NICs
    double spilled;  // the part of all bytes that left their own NIC
  };
  // For so many times the time of a message.
  Outcome run(uint64_t messages) {
    const double message_ns = kMessageBytes / healthy_;
    const uint64_t began = now_, done = slowest();
    spilled_ = sent_ = 0;
    while (static_cast<double>(now_ - began) < static_cast<double>(messages) * message_ns) {
      const bool pauses = chance_() % 1000 < pauses_per_mille;
      now_ += static_cast<uint64_t>(message_ns * (pauses ? 400 : 0.2));
      for (size_t nic = 0; nic < kNics; ++nic) look(senders_[nic]), post(nic);
    }
    return {static_cast<double>(slowest() - done) / static_cast<double>(messages), spilled_ / sent_};
  }
  uint64_t messages_in(uint64_t ns) const {
    return static_cast<uint64_t>(static_cast<double>(ns) * healthy_ / kMessageBytes);
  }

  std::array<double, kNics> rates;  // bytes per nanosecond
  uint32_t pauses_per_mille = 0;    // of the threads' looks

 private:
  struct Write {
    uint64_t message, posted_ns, done_ns;
    uint32_t bytes;
  };
  struct Sender {
    Shares shares;
    std::array<std::deque<Write>, kNics> writes = {};
    uint64_t posted = 0, done = 0, looked_ns = 0;
  };

  uint64_t slowest() const { return std::ranges::min_element(senders_, {}, &Sender::done)->done; }

  void look(Sender& sender) const {
    sender.done = sender.posted;
    for (size_t path = 0; path < kNics; ++path) {
      std::deque<Write>& writes = sender.writes[path];
      if (writes.empty()) continue;
      Usage& usage = sender.shares.usage(path);
      usage.busy_ns += now_ - sender.looked_ns;
      for (; !writes.empty() && writes.front().done_ns <= now_; writes.pop_front()) {
        usage.bytes += writes.front().bytes;
        ++usage.parts;
      }
      if (writes.empty()) continue;
      usage.sure_ns += now_ - sender.looked_ns;
      sender.done = std::min(sender.done, writes.front().message);
    }
    sender.looked_ns = now_;
    if (sender.shares.review_due(now_)) sender.shares.review(now_, kAllPaths);
  }

  void post(size_t own) {
    constexpr uint64_t kRoundTripNs = 10'000;
    Sender& sender = senders_[own];
    for (const uint64_t end = slowest() + 8; sender.posted < end; ++sender.posted) {
      const Shares::Parts parts = sender.shares.divide(kMessageBytes, kAllPaths);
      sent_ += kMessageBytes;
      spilled_ += kMessageBytes - parts[0];
      for (size_t path = 0; path < kNics; ++path) {
        if (parts[path] == 0) continue;
        const size_t nic = (own + path) % kNics;
        free_ns_[nic] = std::max(free_ns_[nic], now_) + static_cast<uint64_t>(parts[path] / rates[nic]);
        if (sender.writes[path].empty()) ++sender.shares.usage(path).starts;
        sender.writes[path].push_back({sender.posted, now_, free_ns_[nic] + kRoundTripNs, parts[path]});
      }
    }
  }

  const double healthy_;
  std::vector<Sender> senders_;
  std::array<uint64_t, kNics> free_ns_ = {};
  uint64_t now_ = kSecond;
  double sent_ = 0, spilled_ = 0;
  std::minstd_rand chance_{1};  // NOLINT(cert-msc32-c,cert-msc51-cpp): the same run each time
};

TEST(Shares, HealthyTrafficStaysOnItsNic) {
  for (const uint32_t pauses : {0, 5}) {
    Collective collective(400, 400);
    collective.pauses_per_mille = pauses;
    EXPECT_EQ(collective.run(collective.messages_in(kSecond / 2)).spilled, 0) << pauses;
  }
}

TEST(Shares, LinksThatClaimTooMuchCostOnlyRareTrials) {
  Collective collective(10, 400);
  const Collective::Outcome outcome = collective.run(collective.messages_in(20 * kSecond));
  EXPECT_GT(outcome.spilled, 0);
  EXPECT_LT(outcome.spilled, 0.002);
  EXPECT_GT(outcome.speed, 0.99);
}

// Without spilling the speed would be the NIC's health, and the best is (3 + health) / 4.
TEST(Shares, ASlowNicLosesItsShareAndGetsItBack) {
  for (const auto& [gigabits, health] : {std::pair(400.0, 0.01), {400.0, 0.1}, {10.0, 0.01}, {10.0, 0.1}, {0.1, 0.1}}) {
    SCOPED_TRACE(::testing::Message() << gigabits << " Gbit/s, health " << health);
    Collective collective(gigabits, gigabits);
    const uint64_t phase = std::max<uint64_t>(collective.messages_in(kSecond / 2), 20'000);
    collective.run(1000);
    collective.rates[2] *= health;
    collective.run(phase / 4);
    EXPECT_GT(collective.run(phase).speed, health < 0.1 ? 0.5 : 0.7);
    collective.rates[2] /= health;
    collective.run(phase);
    EXPECT_EQ(collective.run(1000).spilled, 0);
  }
}

TEST(Shares, PartsAreWholeLinesAndAddUp) {
  Shares shares(kMaxPaths, 0, 1);
  shares.spill();
  std::minstd_rand chance(1);  // NOLINT(cert-msc32-c,cert-msc51-cpp)
  for (int round = 0; round < 10'000; ++round) {
    const auto bytes = static_cast<uint32_t>(chance() >> chance() % 24);
    const auto usable = static_cast<PathSet>(1 + chance() % 255);
    const Shares::Parts parts = shares.divide(bytes, usable);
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
